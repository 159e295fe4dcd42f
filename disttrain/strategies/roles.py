"""Roles that only some strategies have, each as a further base class. The driver finds them by the functions here."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from disttrain.strategies.backlog import Backlog
from disttrain.strategies.base import Strategy
from disttrain.worlds.world import InFlight, Lane


class Cadence(NamedTuple):
    """A strategy's rhythm, in steps."""

    gap: int
    """From the start of one exchange to that of the next."""
    delay: int
    """By which a worker may get ahead of the others."""
    reach: int
    """For which one step of a slow worker may last before others wait."""
    in_flight: int
    """From the start of an exchange to its landing, at most."""


class Rounds(ABC):
    """Tells the driver of rounds that overlap with steps, and of groups. The defaults suit a strategy that has neither."""

    period: int
    group_size: int = 1
    """Workers that train as one; the number of all workers must be a multiple of it."""
    sharded: bool = False
    """Whether a worker holds only a part of the parameters, and gathers the rest in every pass."""
    optional_state: ClassVar[tuple[str, ...]] = ()
    """Entries of ``shared`` that a saved state may have or lack, depending on the optimizer that has begun its run."""

    @property
    def cadence(self) -> Cadence:
        return Cadence(gap=self.period, delay=0, reach=self.period, in_flight=self.period)

    @property
    def lag(self) -> int:
        """The number of the latest steps that ``evaluation()`` lacks."""
        return 0

    @property
    def steps_to_landing(self) -> int:
        """The delay of an exchange that has started in the last step; 0 if none has."""
        return 0

    def steps_in_rounds(self, steps: int) -> int:
        """Returns how many of the run's ``steps`` so far were made in rounds of the present length."""
        return steps

    def allow_for_skips(self, spans: Sequence[int]) -> None:
        """Learns how many common steps one step of each worker spans; none if all make every step. All get the same."""
        return

    @property
    def agrees_late(self) -> bool:
        """Whether workers should not wait for each other now, not even for small facts."""
        return False

    def agree_later(self, values: Tensor) -> InFlight:
        """Like ``Strategy.agree`` without waiting, where :attr:`agrees_late`; all take the result in the same later step."""
        raise NotImplementedError(f"{type(self).__name__} does not agree late")

    @property
    def gradient_lanes(self) -> Sequence[Lane]:
        """The lanes over which this step's gradients are averaged, each worker in one; empty: over all workers together."""
        return ()

    @property
    def merge_lane(self) -> Lane | None:
        """The lane over which ``finish()`` computes a result that no worker has held; None if it computes none."""
        return None

    @property
    def ends_merged(self) -> bool:
        """Whether all workers are to end with one model."""
        return True


def rounds_of(strategy: Strategy) -> Rounds:
    if isinstance(strategy, Rounds):
        return strategy
    plain = Rounds()
    plain.period = strategy.period
    return plain


class TrainsOn(ABC):
    """Lets workers train on while rounds are late. ``after_step`` is then a tick: see `driver/elastic/ticks.py`."""

    backlog: Backlog | None = None
    """Set by ``begin``; None if workers wait for every round."""
    given_step_seconds = 0.0
    """The time of a step, if the user has stated it."""

    @abstractmethod
    def count_step(self, is_missed: bool = False, row: int = 0) -> None:
        """Runs after every step of a worker. It has missed a step that the run has made without it."""

    @property
    @abstractmethod
    def flights_due(self) -> list[InFlight]:
        """The exchanges whose results the next tick needs."""

    @abstractmethod
    def rejoin(self, row: int = 0) -> bool:
        """Runs before ``join``. Returns whether the worker keeps its own model instead, for the work that is in it."""

    @abstractmethod
    def backlog_state(self) -> dict[str, Any] | None:
        """Returns plain values that this worker saves beside ``local``."""

    @abstractmethod
    def restore_backlog(self, saved: dict[str, Any] | None) -> None:
        """Restores the backlog, after ``shared`` and ``local``."""


def trains_on(strategy: Strategy) -> bool:
    """Returns whether the workers of a strategy that has begun train on in this run."""
    return isinstance(strategy, TrainsOn) and strategy.backlog is not None


def steps_late(strategy: Strategy) -> int:
    """Returns the steps so far that had no tick."""
    return strategy.backlog.late if isinstance(strategy, TrainsOn) and strategy.backlog is not None else 0


def counted_steps(strategy: Strategy) -> int:
    """Returns the steps that a strategy's own state has been through, if it counts them as ``steps``; else 0."""
    return int(getattr(strategy, "steps", 0)) + steps_late(strategy)


class ForwardOnly(ABC):
    """A step needs losses only. The driver calls :meth:`probe` in place of forward and backward."""

    @abstractmethod
    def probe(self, loss: Callable[[], Tensor]) -> Tensor:
        """Calls ``loss`` several times, which returns ``[L]`` losses with the present parameters; returns their mean."""


class Blocks(NamedTuple):
    """The columns of a state, as those of some ``fragments`` one after another. A packed one has no gaps between parameters."""

    fragments: tuple[int, ...]
    is_packed: bool = False


class HasBlocks(ABC):
    """Describes states that a sharded worker must divide by parameters, although they are not laid out as the vector."""

    @property
    @abstractmethod
    def blocks(self) -> dict[str, Blocks]:
        """The entries of ``shared`` and ``local`` that grow with the model."""
