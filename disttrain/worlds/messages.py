"""The argument and the result of :meth:`World.exchange_update`, by which a strategy exchanges model updates.

    result = lane.exchange_update(Message(delta, Floats(), Header(fragment, work, update)))
    result.rows, result.attendance.left_out

A ``Message`` has all that a world needs to weigh, guard, relay or average an update. A ``Result`` has the mean or the gathered
rows, and says who has contributed. *Work* is a worker's weight in a mean: the samples or tokens behind its update.

A row has one worker's encoded update, of length b. L counts the workers in this process, and n the contributors. In an elastic
run, *guards* leave out updates that are not finite, or far too large. A coordinator may average the updates for all others.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.worlds.weighing import Weights, norm_without_work, with_work, without_work

NO_FRAGMENT = -1
"""A header's ``fragment``, if the rows are not the deltas of a part of the model."""


def length_of(x: Tensor) -> float:
    """Returns the Euclidean length of all entries. It is infinite if their squares overflow."""
    return float(torch.linalg.vector_norm(x, dtype=torch.promote_types(x.dtype, torch.float32)))


class Codec:
    """The format in which a row encodes an update. With this base class, rows are opaque to a world, which only gathers them.

    A sharded worker needs the format to join its processes' rows into one, and a guard needs it for the update's norm.
    """

    is_averaged = False
    """Whether the result is always the mean of the rows."""

    @property
    def has_parameters(self) -> bool:
        """Whether a row has entries for parameters. Otherwise it is the same in all of a worker's processes."""
        return True

    def norm_of(self, row: Tensor) -> float:
        """Returns the length of the update in one worker's row ``[b]``, which is in the host's memory."""
        return length_of(row)

    def slices(self, layout: Layout) -> tuple[dict[str, slice], int]:
        """Returns the slice of a row that each parameter of ``layout`` takes, and the row's length."""
        raise ValueError("this message cannot be divided by parameters")

    def of(self, layout: Layout) -> "Codec":
        """Returns this format for another ``layout``. A sharded worker's leader needs it for the row of the whole model."""
        return self

    @property
    def of_the_mean(self) -> "Codec":
        """The format in which a coordinator sends back the mean. For compressed rows, it may have another compressor."""
        return self

    def zeros(self, entries: int, like: Tensor) -> Tensor:
        """Encodes ``entries`` zeros as a row ``[1, b]``. That is the mean for a process that has no parameter of a fragment."""
        return like.new_zeros(1, entries)


class Floats(Codec):
    """A row is a plain vector, and the world averages the rows."""

    is_averaged = True

    def slices(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return {param.name: slice(param.offset, param.offset + param.numel) for param in layout.params}, layout.d


@dataclass(frozen=True)
class Vectors(Codec):
    """A row has ``count`` plain vectors, and then ``tail`` entries that are the same in all of a worker's processes."""

    count: int = 1
    tail: int = 0

    @property
    def has_parameters(self) -> bool:
        return self.count > 0

    def slices(self, layout: Layout) -> tuple[dict[str, slice], int]:
        end = self.count * layout.d
        slices = {"tail": slice(end, end + self.tail)}
        for number, start in enumerate(range(0, end, layout.d)):
            for param in layout.params:
                slices[f"{number} {param.name}"] = slice(start + param.offset, start + param.offset + param.numel)
        return slices, end + self.tail


@dataclass(frozen=True)
class Packed(Codec):
    """A row has one parameter after another, without gaps. ``size_of`` maps a parameter's ``numel`` to its size in the row."""

    size_of: Callable[[int], int] = int  # the default leaves the number unchanged

    def slices(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return packed(layout.params, lambda param: self.size_of(param.numel))


def packed(params: Sequence[ParameterSlice], size_of: Callable[[ParameterSlice], int]) -> tuple[dict[str, slice], int]:
    """Returns the slice of each parameter in a row without gaps, and the row's length."""
    slices = {}
    start = 0
    for param in params:
        stop = start + size_of(param)
        slices[param.name] = slice(start, stop)
        start = stop
    return slices, start


ONE_VECTOR = Vectors()


class Update(NamedTuple):
    """Describes a delta to the guards of an elastic run: see `hub/protocol/guards.py`."""

    steps: int
    """The training steps behind the delta."""
    scale: float
    """The norm of the weights, with a floor. The guards limit the delta's length to a multiple of it: see `core/norms.py`."""
    leeway: float
    """A factor that widens that limit."""
    norm: float | None = None
    """The delta's length, if the message's rows do not show it."""
    long_rows: tuple[int, ...] = ()
    """The rows of this process whose deltas have the steps of several rounds: see `strategies/backlog.py`."""
    may_be_late: bool = False
    """Whether the worker keeps this delta, and sends it with its next one, if the round closes without it."""
    changed_rows: tuple[int, ...] = ()
    """The rows of this process whose work has changed, or which have lost their EF21 estimate: see
    `compression/feedback/estimates.py`."""


class Header(NamedTuple):
    """The metadata of a message: its fragment, its senders' work, and its description for the guards."""

    fragment: int = 0
    """The part of the model whose deltas the rows are, or :data:`NO_FRAGMENT`."""
    work: Tensor | None = None
    """``[L]``: the work by which each row counts. With None on all workers, they count equally, and nothing more is sent."""
    update: Update | None = None
    """Lets the guards of an elastic run leave out rows that are not finite, or far too large. Other runs ignore it."""


EMPTY_HEADER = Header()
"""The default header: rows count equally, and no guard checks them."""


class Refusal(NamedTuple):
    """The reason why the guards have left out this worker's delta, and whether they have left out all others too."""

    reason: str
    is_of_all: bool


@dataclass(frozen=True)
class Attendance:
    """The contributors of an exchange, their weights, and the workers that it has left out."""

    contributors: Sequence[int]
    """The workers that count, in the order of their rows. In an elastic run, a restarted process has a new number here."""
    indices: Sequence[int | None]
    """For each worker of this process, its index among the contributors; None if it was left out."""
    weights: Weights
    refusal: Refusal | None = None
    has_long_delta: bool = False
    """Whether one of the contributors is among its header's ``long_rows``."""
    has_changed_sender: bool = False
    """Whether one of the contributors is among its header's ``changed_rows``."""
    coordinator: int | None = None
    """The number of the coordinator that has made the mean; None if there was none."""
    is_robust: bool = False
    """Whether the coordinator's mean is not linear in the rows, such as a median."""
    is_guarded: bool = False
    """Whether guards have checked the rows, and have left out the bad ones."""

    @property
    def left_out(self) -> list[int]:
        """The rows of this process whose workers are not contributors."""
        return [row for row, index in enumerate(self.indices) if index is None]

    def after(self, earlier: "Attendance") -> "Attendance":
        """Combines this attendance with an ``earlier`` one of the same exchange. A worker that has missed either is left out."""
        indices = [None if before is None else index for before, index in zip(earlier.indices, self.indices, strict=True)]
        return replace(self, indices=indices, refusal=self.refusal or earlier.refusal)


class Result(NamedTuple):
    rows: Tensor
    """The contributors' rows ``[n, b]``, or their mean in one row. Without contributors, the mean of floats is zero."""
    is_mean: bool
    attendance: Attendance


class Message(NamedTuple):
    """The updates of this process's workers as ``rows [L, b]``, with their format and metadata."""

    rows: Tensor
    codec: Codec = Codec()
    header: Header = EMPTY_HEADER
    needs: Callable[[Sequence[int], Sequence[int | None]], list[int]] | None = None
    """Limits what this process downloads in an elastic run; None: all rows. It takes an attendance's ``contributors`` and
    ``indices``, and returns the indices of the rows that the result is to have. ``header.work`` must then be None, and a
    ``header.update`` must state its ``norm``."""

    # --- for worlds that gather: the work piggybacks on the rows -----------------------------------------------------

    def payloads(self) -> Tensor:
        """Returns what is sent: the rows, each followed by its worker's work if the header has any."""
        return self.rows if self.header.work is None else with_work(self.rows, self.header.work)

    def norm_of(self, payload: Tensor) -> float:
        return self.codec.norm_of(payload) if self.header.work is None else norm_without_work(self.codec.norm_of, payload)

    def result(self, payloads: Tensor, attendance: Attendance) -> Result:
        """Builds the result from the contributors' ``payloads [n, b]``, whose piggybacked work gives the weights."""
        if not attendance.contributors:
            num_rows = 1 if self.codec.is_averaged else 0  # a mean of zeros, or nothing gathered
            rows = torch.zeros_like(self.rows[:num_rows])
            return Result(rows, self.codec.is_averaged, attendance)
        if self.header.work is not None:
            payloads, work = without_work(payloads)
            attendance = replace(attendance, weights=Weights.of(work))
        if self.codec.is_averaged:
            return Result(attendance.weights.mean_of(payloads), True, attendance)
        return Result(payloads, False, attendance)
