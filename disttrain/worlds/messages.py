"""The values of :meth:`World.exchange_update`: the message that a strategy hands to its world, and the result that it gets.

    result = lane.exchange_update(Message(delta, Floats(), Header(fragment, work, update)))
    result.rows, result.attendance.left_out

A message says all that the world has to know to weigh, guard, relay or average it. A result says all that has happened to it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.core.parameters import Layout, Unit
from disttrain.hub.protocol.messages import CodecSpec
from disttrain.worlds.weighing import Weights, norm_beside_work, with_work, without_work

NO_FRAGMENT = -1


def length_of(x: Tensor) -> float:
    """Returns the Euclidean length of all entries. It is infinite if their squares overflow."""
    return float(torch.linalg.vector_norm(x, dtype=torch.promote_types(x.dtype, torch.float32)))


class Codec:
    """The way in which a row holds an update. The rows of this base mean nothing to a world, which gathers them."""

    is_averaged = False
    """Whether the result is always the mean of the rows."""

    def norm_of(self, row: Tensor) -> float:
        """Returns the length of the update in one worker's row ``[b]``, which is in the host's memory."""
        return length_of(row)

    def recipe(self, rows: Tensor) -> CodecSpec | None:
        """Describes ``rows [L, b]`` to a coordinator, which may then answer with their mean; None if it cannot."""
        return None

    def places(self, layout: Layout) -> tuple[dict[str, slice], int]:
        """Returns where a row for these parameters has each of them, and its length."""
        raise ValueError("this message cannot be divided by parameters")

    def of(self, layout: Layout) -> "Codec":
        """Returns the codec of a like message with other parameters."""
        return self

    @property
    def of_the_mean(self) -> "Codec":
        """The codec of a coordinator's mean."""
        return self

    def zeros(self, entries: int, like: Tensor) -> Tensor:
        """Returns the row ``[1, b]`` of one parameter whose entries are zero."""
        return like.new_zeros(1, entries)


class Floats(Codec):
    """A row is a plain vector."""

    is_averaged = True

    def recipe(self, rows: Tensor) -> CodecSpec:
        dtype, entries = str(rows.dtype).removeprefix("torch."), rows.shape[1]
        return CodecSpec(dtype=dtype, vectors=((1, entries),), mean_bytes=entries * rows.element_size())

    def places(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return {unit.name: slice(unit.offset, unit.offset + unit.numel) for unit in layout.units}, layout.d


@dataclass(frozen=True)
class Vectors(Codec):
    """A row has ``count`` plain vectors, and then ``tail`` entries that are the same in all of a worker's processes."""

    count: int = 1
    tail: int = 0

    def places(self, layout: Layout) -> tuple[dict[str, slice], int]:
        end = self.count * layout.d
        places = {"tail": slice(end, end + self.tail)}
        for start in range(0, end, layout.d):
            for unit in layout.units:
                places[f"{start // layout.d} {unit.name}"] = slice(start + unit.offset, start + unit.offset + unit.numel)
        return places, end + self.tail


@dataclass(frozen=True)
class Packed(Codec):
    """A row has one parameter after another, without gaps. ``size_of`` gives each one's share from its number of entries."""

    size_of: Callable[[int], int] = int

    def places(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return packed(layout.units, self.size_of)


def packed(units: Sequence[Unit], size_of: Callable[[int], int]) -> tuple[dict[str, slice], int]:
    sizes = [size_of(unit.numel) for unit in units]
    places = zip(units, sizes, accumulate(sizes), strict=True)
    return {unit.name: slice(stop - size, stop) for unit, size, stop in places}, sum(sizes)


ONE_VECTOR = Vectors()


class Update(NamedTuple):
    """Describes a delta to the guards of an elastic run: see `hub/protocol/guards.py`."""

    steps: int
    scale: float
    leeway: float
    norm: float | None = None
    """The delta's length, if the message's rows do not show it."""
    long_rows: tuple[int, ...] = ()
    """The workers here whose deltas are long: see `strategies/backlog.py`."""
    may_be_late: bool = False
    """Whether a worker's next delta has this one's work too, if the round closes without it."""
    changed_rows: tuple[int, ...] = ()
    """The workers here whose payloads do not continue their last ones: see `compression/estimates.py`."""


class Header(NamedTuple):
    """The metadata of a message: its fragment, its senders' work, and its description for the guards."""

    fragment: int = 0
    """The part of the model whose deltas the rows are, or :data:`NO_FRAGMENT`."""
    work: Tensor | None = None
    """``[L]``: the work by which each row counts. With None on all workers, they count equally, and nothing more is sent."""
    update: Update | None = None
    """Lets the guards of an elastic run leave out rows that are not sound. Other runs need all rows, and ignore it."""


PLAIN = Header()
"""Rows count equally, and no guard judges them."""


class Refusal(NamedTuple):
    """Why the guards have left out this worker's delta, and whether they have left out all others too."""

    reason: str
    is_of_all: bool


@dataclass(frozen=True)
class Attendance:
    """The contributors of an exchange, their weights, and the workers that it has left out."""

    contributors: Sequence[int]
    """In the order of their rows. In an elastic run, a process that is started again has a new number here."""
    places: Sequence[int | None]
    """For each worker of this process, its place among the contributors; None if it was left out."""
    weights: Weights
    refusal: Refusal | None = None
    has_long_delta: bool = False
    has_changed_sender: bool = False
    """Whether one of the contributors is among its header's ``changed_rows``."""
    coordinator: int | None = None
    """The number of the coordinator that has made the mean."""
    is_robust: bool = False
    """Whether that mean is not linear in the rows, as a median."""
    is_guarded: bool = False
    """Whether guards have left out the rows that are not sound."""

    @property
    def left_out(self) -> list[int]:
        """The rows of the workers here that are no contributors."""
        return [row for row, place in enumerate(self.places) if place is None]

    def after(self, earlier: "Attendance") -> "Attendance":
        """Sums up an exchange of several messages. A worker that has missed one of them is left out."""
        places = [None if before is None else place for before, place in zip(earlier.places, self.places, strict=True)]
        return replace(self, places=places, refusal=self.refusal or earlier.refusal)


class Result(NamedTuple):
    rows: Tensor
    """The contributors' rows ``[n, b]``, or their mean in one row. The mean of nobody's floats is zero."""
    is_mean: bool
    attendance: Attendance


class Message(NamedTuple):
    """The ``rows [L, b]`` of the workers that live in this process."""

    rows: Tensor
    codec: Codec = Codec()
    header: Header = PLAIN

    # --- for worlds that gather: the work then rides with the rows ---------------------------------------------------

    def payloads(self) -> Tensor:
        return self.rows if self.header.work is None else with_work(self.rows, self.header.work)

    def norm_of(self, payload: Tensor) -> float:
        return self.codec.norm_of(payload) if self.header.work is None else norm_beside_work(self.codec.norm_of, payload)

    def recipe(self) -> CodecSpec | None:
        recipe = self.codec.recipe(self.rows)
        return recipe if recipe is None or self.header.work is None else recipe.model_copy(update={"has_work": True})

    def result(self, payloads: Tensor, attendance: Attendance) -> Result:
        """Takes the contributors' ``payloads [n, b]``, from which it also learns their weights."""
        if not attendance.contributors:
            rows = torch.zeros_like(self.rows[: int(self.codec.is_averaged)])
            return Result(rows, self.codec.is_averaged, attendance)
        if self.header.work is not None:
            payloads, work = without_work(payloads)
            attendance = replace(attendance, weights=Weights.of(work))
        if self.codec.is_averaged:
            return Result(attendance.weights.mean_of(payloads), True, attendance)
        return Result(payloads, False, attendance)
