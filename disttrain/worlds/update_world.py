"""Lets a user's strategy that only calls ``world.mean`` work in elastic runs and under FSDP.

If a strategy's config sets ``runs_anywhere``, `strategies/anywhere.py` wraps its world in an ``UpdateWorld``. That turns each
``mean`` into an ``exchange_update``, and refuses all other collectives.

A plain mean is an all-reduce of any tensor. An update is known to be laid out like the strategy's flat parameter vector ``x``,
and has a header that describes it. The layout lets an FSDP worker join its processes' shards into one message. The header lets
the guards of an elastic run leave out a vector that is not finite, or far too large. The result also has an ``Attendance``, which
says whose vectors have counted. The strategy sees none of this: it gets only the mean.
"""

from collections.abc import Callable, Sequence
from typing import Any, NoReturn, cast

import torch
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.worlds.around import WorldWrapper
from disttrain.worlds.messages import Attendance, Floats, Header, Message
from disttrain.worlds.world import InFlight, Lane, World

ONLY_MEANS = "a strategy with runs_anywhere = True exchanges only means of vectors that are laid out as x"
Describe = Callable[[], tuple[Header, torch.Size]]
"""Returns the header of the next update, and the shape of the strategy's vector. It runs in the training thread."""
Note = Callable[[Attendance], None]
"""Tells the driver who has counted in an update. It runs in the training thread, when that takes the job's result."""


class _Updates(WorldWrapper):
    """The base of the world and of its lanes, which refuses every primitive but ``mean``."""

    def __init__(self, inner: World, describe: Describe, note: Note) -> None:
        super().__init__(inner)
        self.describe = describe
        self.note = note

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise UserError(f"{ONLY_MEANS}: call nothing but mean(), or remove runs_anywhere")

    gather = transpose = broadcast = exchange = exchange_with = exchange_by_rows = _refuse


class UpdateWorld(_Updates):
    """The strategy's world. Its blocking ``mean`` runs in a background thread (a lane), as only lanes exchange updates."""

    def __init__(self, inner: World, describe: Describe, note: Note) -> None:
        super().__init__(inner, describe, note)
        self._lane = self.lane("updates")

    def mean(self, x: Tensor) -> Tensor:
        return self._lane.mean(x)

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        if ranks is not None:
            raise UserError(f"{ONLY_MEANS}, over all workers: give lane() no ranks, or remove runs_anywhere")
        return _UpdateLane(self.inner.lane(name, None, in_step), self.describe, self.note)


class _UpdateLane(_Updates, Lane):
    """A lane whose means are updates. A job's header is made when it is started, since ``describe`` needs the training thread."""

    inner: Lane
    _running: tuple[Header, torch.Size, list[Attendance]] | None = None
    """The header and shape for the running job, and the attendances of its exchanges so far. Only jobs use it, one at a time."""

    @property
    def rows(self) -> Tensor:  # type: ignore[override]
        return self.inner.rows

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        header, shape = self.describe()
        attendances: list[Attendance] = []

        def run(*job_arguments: Any) -> Any:
            self._running = header, shape, attendances
            try:
                return job(*job_arguments)
            finally:
                self._running = None

        def note_attendances() -> None:
            for attendance in attendances:
                self.note(attendance)

        run.__qualname__ = getattr(job, "__qualname__", "job")  # for traces and messages
        flight = self.inner.start(run, *arguments)
        flight.after_take = note_attendances
        return flight

    def mean(self, x: Tensor) -> Tensor:
        if not self.inner.is_inside:  # outside a job, this method starts itself as one
            return cast(Tensor, self.start(self.mean, x).take())
        assert self._running is not None
        header, shape, attendances = self._running
        if x.shape != shape:
            raise UserError(f"{ONLY_MEANS}, and mean() was given {list(x.shape)} in place of {list(shape)}")
        mean, _, attendance = self.inner.exchange_update(Message(x, Floats(), header))
        attendances.append(attendance)
        return mean
