"""Communication schedules: how likely a pair of the topology is to exchange models in a round.

"On the Surprising Effectiveness of a Single Global Merging in Decentralized Learning" (arXiv 2507.06542) finds that messages late
in training are worth more than early ones. A few are enough to keep models fit for one merge at the end, but without any messages
that merge fails.

**Triggered communication**: each pair estimates the consensus distance, and exchanges models if it is too large. "Consensus
Control for Decentralized Deep Learning" (arXiv 2102.04828) defines the consensus distance Ξ, Ξ² = 1/n Σ_i ‖x_i − x̄‖².
Training is as good as with a central mean while Ξ stays below a critical value, so the paper adds exchanges above that value. We
skip exchanges below a threshold instead, and no worker needs x̄, the mean of the n models. W is the round's mixing matrix. A
worker estimates Ξ² from the distances in its exchanges:

    after one     ρ_i = D_i (n Σ_j W_ij² − 1) / (2n)             with D_i its mean squared distance to that round's peers
    since then    Ξ_i² = ρ_i + (n − 1)/n ‖x_i − x_i at that time‖²

Both formulas assume that workers move independently. Then D_i is 2n/(n − 1) Ξ² on average, of which a row of W leaves the share
(n Σ_j W_ij² − 1) / (n − 1), and the movements since then add up. If workers move together, Ξ is overestimated and they exchange
more often than necessary. It is underestimated by √2 at most, by two workers that move in opposite directions.

In each round, the two workers of a pair send each other Ξ_i², 8 bytes, and exchange models if the mean of the two numbers is at
least the threshold's square. The sum is bitwise identical in either order, so both ends decide alike, and no other worker needs
to know.
"""

from collections.abc import Callable
from typing import Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor
from torch.nn.functional import pad

from disttrain.core import random
from disttrain.core.component import ComponentConfig, Registry
from disttrain.core.quantities import Size
from disttrain.strategies.topology import Mixing
from disttrain.worlds.messages import Codec
from disttrain.worlds.world import World

SUMMED_BLOCK_ENTRIES = 2**10
"""The entries that :func:`squared_length` sums as one block."""
AT_ONCE = 2**20
"""The entries that it squares at a time, to save memory."""


class Known(NamedTuple):
    """The state that each worker keeps from its last exchange. Nobody writes to these tensors, so a job may read them."""

    reference: Tensor  # [L, d], the worker's parameters after the exchange
    residual: Tensor  # [L, 1], ρ in float64


class Trigger:
    """Decides for each pair whether it exchanges models. If the threshold is ``relative``, workers send Ξ_i² / ‖x_i‖².

    :meth:`estimate`, :meth:`exchange` and :meth:`measured` run in a job on the gossip lane, and change no state. The training
    loop's thread stores their results by :meth:`land`.

    In shapes, k counts a worker's peers, and b the entries of a message. ``over_parts`` sums a number over the processes that
    each have a part of one model.
    """

    def __init__(self, threshold: float, relative: bool = True) -> None:
        self.threshold = threshold
        self.relative = relative

    def begin(self, x: Tensor) -> None:
        """Starts with all workers at the same point ``x [L, d]``."""
        self.known = Known(x.clone(), torch.zeros(len(x), 1, dtype=torch.float64, device=x.device))
        self._estimate = torch.zeros_like(self.known.residual)
        self._rounds = torch.zeros(len(x), 2, dtype=torch.int64, device=x.device)  # rounds with an exchange, and all rounds

    def estimate(self, x: Tensor, known: Known, num_workers: int, over_parts: Callable[[Tensor], Tensor] = torch.clone) -> Tensor:
        """Returns each worker's estimate of Ξ², or of its share of ‖x‖²: float64 ``[L, 1]`` from parameters ``[L, d]``."""
        moved = over_parts(squared_length(x - known.reference))
        estimate = known.residual + (num_workers - 1) / num_workers * moved
        if not self.relative:
            return estimate
        return estimate / over_parts(squared_length(x)).clamp(min=torch.finfo(torch.float64).tiny)

    def exchange(self, lane: World, x: Tensor, mixing: Mixing, estimate: Tensor, codec: Codec) -> tuple[Tensor, Tensor]:
        """Exchanges models ``x [L, b]`` with distant peers; returns theirs ``[L, k, b]``, and weights ``[L, k]``."""
        theirs = lane.exchange(estimate, mixing)[..., 0]
        far = ~((estimate + theirs) / 2 < self.threshold**2).cpu()  # NaN counts as far, so that it is exchanged and ends the run
        own = lane.positions
        peers = torch.where(far, mixing.senders[own], own[:, None])  # a worker names itself in place of a skipped peer
        return lane.exchange_with(x, peers, codec), torch.where(far, mixing.weights[own], 0.0)

    def measured(self, mixed: Tensor, distance: Tensor, weights: Tensor, known: Known, num_workers: int) -> Known:
        """Returns the state after an exchange: the ``mixed`` parameters and ρ. ``distance`` is D, or negative without a peer."""
        squares = weights.square().sum(1, keepdim=True) + (1 - weights.sum(1, keepdim=True)).square()  # Σ_j W_ij²
        share_left = (num_workers * squares - 1).clamp(min=0.0) / (2 * num_workers)
        alone = distance < 0
        residual = torch.where(alone, known.residual, distance.double() * share_left.to(distance.device))
        return Known(torch.where(alone, known.reference, mixed), residual)

    def land(self, has_exchanged: Tensor, known: Known, estimate: Tensor) -> None:
        """Stores a round's results. ``has_exchanged [L, 1]`` marks which workers took part in an exchange."""
        self._rounds += torch.cat([has_exchanged, torch.ones_like(has_exchanged)], dim=1)
        self.known = known
        self._estimate = estimate

    @property
    def metrics(self) -> dict[str, float]:
        """The share of rounds in which worker 0 has exchanged models, and its last estimate of the distance."""
        exchanges, rounds = (int(count) for count in self._rounds[0])
        return {"exchange_ratio": exchanges / max(1, rounds), "estimated_consensus_distance": float(self._estimate[0].sqrt())}

    @property
    def local(self) -> dict[str, Tensor]:
        names = self.known._asdict() | {"estimate": self._estimate, "rounds": self._rounds}
        return {f"trigger_{name}": state for name, state in names.items()}


def squared_length(x: Tensor) -> Tensor:
    """Returns ‖x_i‖² of rows ``[L, d]``, float64 ``[L, 1]``, bitwise identical for any number of rows.

    Torch divides the sum of a single long row among its threads, but not that of a short row. So long rows are summed in blocks.
    """
    if x.shape[1] > SUMMED_BLOCK_ENTRIES:
        sums = torch.cat([summed(part.square()) for part in x.split(AT_ONCE, dim=1)], dim=1)
    else:
        sums = x.square()
    while sums.shape[1] > SUMMED_BLOCK_ENTRIES:
        sums = summed(sums)
    return sums.double().sum(-1, keepdim=True)


def summed(x: Tensor) -> Tensor:
    """Sums the blocks of rows ``[L, d]``: ``[L, ⌈d / SUMMED_BLOCK_ENTRIES⌉]``."""
    return pad(x, (0, -x.shape[1] % SUMMED_BLOCK_ENTRIES)).view(len(x), -1, SUMMED_BLOCK_ENTRIES).sum(-1)


class CommunicationConfig(ComponentConfig):
    """Base of all schedules' configs. A schedule is a pure function of the step, so both ends of a pair know it."""

    def rate(self, step: int) -> float:
        """Returns the probability in [0, 1] that a pair exchanges after local step ``step``."""
        return 1.0

    def reaches_all(self, step: int) -> bool:
        """Whether all workers exchange with all others after local step ``step``, whatever the topology is."""
        return False

    def trigger(self) -> Trigger | None:
        """Returns the trigger by which pairs decide themselves in each round; None: the schedule decides."""
        return None

    def fitted(self, steps: int | None, period: int, round_bytes: int, merge_bytes: int) -> "CommunicationConfig":
        """Returns the schedule for a run of ``steps`` steps, given the bytes of a full round and of the merge.

        Raises ValueError if there is no such schedule.
        """
        return self

    @property
    def description(self) -> str:
        """The details for the log that the schedule's name does not imply."""
        return ""

    def check_steps(self, steps: int) -> None:
        """Raises ValueError if the schedule makes no sense for a run of ``steps`` steps."""


communications = Registry(CommunicationConfig, "communication")


@communications.register
class AlwaysConfig(CommunicationConfig):
    """Every pair exchanges models in every round."""

    name: Literal["always"] = "always"


@communications.register
class SometimesConfig(CommunicationConfig):
    """Each pair exchanges models with a given probability."""

    name: Literal["sometimes"] = "sometimes"
    probability: float = Field(0.2, gt=0, le=1)
    """The probability that a pair exchanges models in a round."""

    def rate(self, step: int) -> float:
        return self.probability


@communications.register
class WindowConfig(CommunicationConfig):
    """Pairs exchange models in every round of one part of the run, and rarely outside."""

    name: Literal["window"] = "window"
    start: int = Field(0, ge=0)
    """The first step of the window."""
    stop: int | None = Field(None, ge=1)
    """The first step after the window. null: it lasts to the end."""
    outside: float = Field(0.0, ge=0, le=1)
    """The probability that a pair exchanges models in a round outside the window."""
    everybody: bool = False
    """Inside the window, everybody exchanges models with everybody, whatever the topology is."""

    def check_settings(self) -> None:
        if self.stop is not None and self.stop <= self.start:
            raise ValueError(f"stop={self.stop} must be more than start={self.start}: the window would be empty")

    def check_steps(self, steps: int) -> None:
        if self.start >= steps:
            raise ValueError(f"strategy.communication.start={self.start} must be less than steps={steps}: the window never opens")

    def reaches_all(self, step: int) -> bool:
        return self.everybody and self._is_open(step)

    def rate(self, step: int) -> float:
        return 1.0 if self._is_open(step) else self.outside

    def _is_open(self, step: int) -> bool:
        return self.start <= step and (self.stop is None or step < self.stop)


@communications.register
class TriggeredConfig(CommunicationConfig):
    """A pair exchanges models when workers have moved apart. To find out costs 8 bytes per peer and round."""

    name: Literal["triggered"] = "triggered"
    threshold: float = Field(0.01, gt=0)
    """The distance between the workers' models from which a pair exchanges them: √(mean of ‖x_i − x̄‖²)."""
    relative: bool = True
    """Whether the threshold is a share of the length of a worker's parameters, ‖x‖."""

    def trigger(self) -> Trigger:
        return Trigger(self.threshold, self.relative)


@communications.register
class BudgetConfig(CommunicationConfig):
    """Pairs exchange models in as many rounds as a number of bytes pays for, spread over the run."""

    name: Literal["budget"] = "budget"
    bytes: Size
    """What a worker may send for models in the whole run, including the merge at the end."""

    def fitted(self, steps: int | None, period: int, round_bytes: int, merge_bytes: int) -> "Affordable":
        if steps is None:
            raise ValueError("communication.name=budget needs the number of steps: set context.total_steps before begin()")
        rounds = steps // period
        affordable = (self.bytes - merge_bytes) // round_bytes if round_bytes else rounds  # alone it is free
        if affordable < 1:
            needed = round_bytes + merge_bytes
            raise ValueError(f"communication.bytes={self.bytes:,} does not pay for a single round: give at least {needed:,}")
        return Affordable(rounds=min(affordable, rounds), of=rounds, period=period)


class Affordable(CommunicationConfig):
    """The schedule that a ``budget`` becomes: pairs exchange in ``rounds`` out of ``of`` rounds, evenly spread."""

    name: Literal["affordable"] = "affordable"
    rounds: int
    of: int
    period: int

    def rate(self, step: int) -> float:
        number = step // self.period  # from 1 to ``of``
        exchanges_before = (number - 1) * self.rounds // self.of
        exchanges_by_now = number * self.rounds // self.of
        return 1.0 if exchanges_by_now > exchanges_before else 0.0

    @property
    def description(self) -> str:
        return f"; in {self.rounds:,} of {self.of:,} rounds"


def pair_numbers(mixing: Mixing) -> Tensor:
    """Returns a number for each link ``[size, k]``, the same at both ends."""
    themselves = torch.arange(mixing.size, device="cpu")[:, None]
    return torch.minimum(themselves, mixing.senders) * mixing.size + torch.maximum(themselves, mixing.senders)


def active_pairs(mixing: Mixing, rate: float, seed: int, number: int, symmetric: bool) -> Mixing:
    """Returns the pairs of round ``number`` that exchange models, drawn with probability ``rate``.

    Both ends of a pair draw the same random number. In a topology that is not symmetric all pairs draw the same one, because a
    part of its round would not preserve the mean.
    """
    if rate >= 1:
        return mixing
    pairs = pair_numbers(mixing)
    keys = random.key(seed, random.Stream.COMMUNICATION, number, pairs if symmetric else torch.zeros_like(pairs))
    return mixing.only(random.uniform(keys, 1)[..., 0] < rate)
