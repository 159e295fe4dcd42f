"""Means in which each worker counts by its work: the samples or tokens behind its vector.

A worker's weight is w = its work ÷ the work of all. No worker knows that before it has heard the others. There are two ways:

- The work *rides* with a message that is gathered, and the receivers weigh. That adds 8 bytes and no message. Only this way is
  open to an elastic run, which learns from the gather who has contributed.
- The work is gathered first, and each worker *scales* its vector by n·w. Any plain mean of those is the weighted one.

Weights are quotients of exactly rounded sums, so they are bitwise equal on all hosts. Equal work gives the plain mean's bits.
"""

import math
from collections.abc import Sequence
from functools import partial, reduce

import torch
from torch import Tensor

from disttrain.elastic.protocol.messages import Recipe
from disttrain.worlds.stacked_world import rank_ordered_mean
from disttrain.worlds.world import Heard, NormOf, World, length_of, row_bytes


class Weighing:
    """The weights of one exchange. It learns them from that exchange, so it belongs to one job of a lane.

    Args:
        work: float64 ``[L]``, of the workers that live here. With None on all workers, they count equally and nothing more is
            sent. They also count equally if nobody has worked.
    """

    def __init__(self, work: Tensor | None = None) -> None:
        self.work = None if work is None else work.to("cpu", torch.float64)
        self._everybodys: list[float] | None = None
        self._has_anybody_worked = False
        self._effective: float | None = None

    def mean(self, world: World, x: Tensor) -> Tensor:
        """Averages ``[L, d]`` to ``[1, d]``."""
        if not world.elastic:
            return world.mean(self.scaled(world, x))
        dtype = str(x.dtype).removeprefix("torch.")
        heard = self.hear(world, x, length_of, Recipe(dtype=dtype, vectors=((1, x.shape[1]),), mean_bytes=row_bytes(x)))
        return heard.rows if heard.is_mean else self.mean_of(heard.rows)

    def mean_of(self, rows: Tensor) -> Tensor:
        """Averages the ``rows [n, d]`` that were heard to ``[1, d]``, and may overwrite them."""
        if self.weights is None:
            return rank_ordered_mean(rows)[None]
        first, *others = (row.mul_(weight) for row, weight in zip(rows, self.weights, strict=True) if weight)
        return reduce(Tensor.add_, others, first.clone())[None]

    def gather(self, world: World, x: Tensor, norm_of: NormOf | None = None) -> Tensor:
        """Gathers ``[L, b]`` to ``[1, size, b]``, and the work in the same message. Rows with deltas need ``norm_of``."""
        return self.hear(world, x, norm_of).rows[None]

    def hear(self, world: World, x: Tensor, norm_of: NormOf | None = None, recipe: Recipe | None = None) -> Heard:
        """Like :meth:`gather`. But with the ``recipe`` of deltas, a coordinator may answer with their mean."""
        if self.work is not None:
            x = torch.cat([x, self.work.view(len(x), 1).view(x.dtype).to(x.device)], dim=1)
            norm_of = norm_of and partial(norm_beside_work, norm_of)
            recipe = recipe and recipe.model_copy(update={"has_work": True})
        heard = Heard(world.gather(x)[0]) if norm_of is None else world.hear_deltas(x, norm_of, recipe)
        if self.work is None:
            return heard
        if not heard.is_mean:
            return Heard(self.take_work(heard.rows))
        if heard.effective is None:
            self._hear(heard.work or ())
        else:
            self._effective = heard.effective
            self._has_anybody_worked = heard.effective > 0
        return heard

    def take_work(self, messages: Tensor) -> Tensor:
        """Learns the weights from the work that rides with ``messages [n, b]``, and returns them without it."""
        messages, work = _apart(messages)
        self._hear(work.tolist())
        return messages

    def factors(self, world: World, group_size: int = 1) -> Tensor | None:
        """Gathers the work, and returns n·w of the workers here: float64 ``[L, 1]``; None if all factors are 1.

        With a ``group_size``, consecutive workers count as one that has the work of all of them, and n is the number of groups.
        """
        if self.work is None:
            return None
        self._hear(world.gather(self.work[:, None]).flatten().tolist(), group_size)
        assert self._everybodys is not None
        if len(set(self._everybodys)) == 1:
            return None
        total, n = math.fsum(self._everybodys), len(self._everybodys)
        own = [n * self._everybodys[position // group_size] / total for position in world.positions.tolist()]
        return torch.tensor(own, dtype=torch.float64, device="cpu")[:, None]

    def scaled(self, world: World, x: Tensor, group_size: int = 1) -> Tensor:
        """Returns ``x [L, d]`` times its :meth:`factors`, in float32 at least; or ``x`` itself, if they are 1."""
        return times(x, self.factors(world, group_size))

    def _hear(self, everybodys: Sequence[float], group_size: int = 1) -> None:
        if not all(0 <= each < math.inf for each in everybodys):
            raise ValueError(f"the workers' work must be finite and not negative, got {list(everybodys)}")
        starts = range(0, len(everybodys), group_size)
        sums = [math.fsum(everybodys[start : start + group_size]) for start in starts]
        self._everybodys = sums if any(sums) else [1.0] * len(sums)
        self._has_anybody_worked = any(sums)

    # --- after the exchange ------------------------------------------------------------------------------------------

    @property
    def everybodys_work(self) -> list[float] | None:
        """Zeros if nobody has worked."""
        return self._everybodys if self._everybodys is None or self._has_anybody_worked else [0.0] * len(self._everybodys)

    @property
    def weights(self) -> list[float] | None:
        """The weights of the workers or groups that were heard, in their order; None without work."""
        if self._everybodys is None:
            return None
        total = math.fsum(self._everybodys)
        return [each / total for each in self._everybodys]

    def effective_number(self, senders: int) -> float:
        """Returns 1 ÷ Σw²: so many equal workers have a mean with the same noise. Without work, these are the ``senders``."""
        if self._everybodys is None:
            return self._effective or float(senders)
        most = max(self._everybodys)
        relative = [each / most for each in self._everybodys]  # so that equal work gives a whole number
        total = math.fsum(relative)
        return total * total / math.fsum(each * each for each in relative)

    @property
    def idle_rows(self) -> list[int]:
        """The rows of the workers here whose vectors have counted for nothing."""
        if self.work is None or not self._has_anybody_worked:
            return []
        return [row for row, work in enumerate(self.work.tolist()) if not work]


EQUAL = Weighing()
"""Workers count equally. It learns nothing from an exchange, so all may share it."""


def norm_beside_work(norm_of: NormOf, message: Tensor) -> float:
    """Returns the length of the delta in a message ``[b]`` with which work rides; NaN if that is no amount of work."""
    delta, work = _apart(message[None])
    return norm_of(delta[0]) if 0 <= float(work) < math.inf else math.nan


def _apart(messages: Tensor) -> tuple[Tensor, Tensor]:
    """Returns ``messages [n, b]`` without their work, and that as float64 ``[n]`` in the host's memory."""
    end = messages.shape[1] - torch.float64.itemsize // messages.element_size()
    return messages[:, :end], messages[:, end:].flatten().to("cpu", copy=True).view(torch.float64)


def times(x: Tensor, factors: Tensor | None) -> Tensor:
    """Returns ``x [L, d]`` times ``factors [L, 1]``, in float32 at least; ``x`` itself for None."""
    return x if factors is None else x * factors.to(x.device, torch.promote_types(x.dtype, torch.float32), non_blocking=True)
