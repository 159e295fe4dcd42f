"""Estimates how much faster several workers learn than the fastest of them alone, and which learning rate suits them.

**Speedup.** Longer rounds learn less in a step. The measure for that is a share. One machine lowers its loss by some amount if it
makes twice the steps; the share is the part of that amount that a second worker gains without more time. The loss falls about
evenly with each doubling of the steps. So workers that compute R times as fast as one, with the share s, learn R^s times as fast.
The numbers are from `simulations/benchmarks/second_machine`.

**Learning rate.** :class:`RateFactors` scales the rate of one machine to several workers that each have that machine's batch. A
run cannot see whether its rate was tuned on one machine, or whether its model is pretrained. So it logs the factors, and changes
nothing. `simulations/benchmarks/README.md` has the measurements.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from disttrain.strategies.optimizer_kind import Steps
from disttrain.strategies.thin_link.defaults import MANY_SENDERS, MAX_MEASURED_SENDERS

# The largest factors on the learning rate that are advised.
MOST_IN_FINE_TUNING = 4.0
MOST_FROM_SCRATCH = 2.0


class RateFactors(NamedTuple):
    """The factors from the best learning rate of one machine to the best rate of several workers."""

    fine_tuning: float
    from_scratch: float | None
    """None for adapters, which are always fine-tuned."""

    @classmethod
    def of(cls, speed: float, steps: Steps, has_adapters: bool) -> "RateFactors | None":
        """Returns the factors, or None for SGD, which was not measured. ``speed`` is the summed speed over the fastest one's."""
        if steps is Steps.PROPORTIONAL:
            return None
        # From scratch, two workers take half the rate with Adam, and the same with Muon. The factor grows from there.
        pairs = max(1.0, speed / 2)
        from_scratch = pairs / 2 if steps is Steps.NORMALISED else math.sqrt(pairs)
        fine_tuning = _rounded(min(speed, MOST_IN_FINE_TUNING))
        return cls(fine_tuning, None if has_adapters else _rounded(min(from_scratch, MOST_FROM_SCRATCH)))

    def advice(self, num_workers: int) -> str:
        advice = f"the best learning rate for {num_workers} workers is about {self.fine_tuning:g} times that of one machine"
        if self.from_scratch is None:
            return advice
        factor = "the same" if self.from_scratch == 1 else f"{self.from_scratch:g} times"
        return f"{advice} in fine-tuning, and {factor} from scratch"


def _rounded(factor: float) -> float:
    """Rounds to a power of √2, since no search was finer."""
    return float(f"{2 ** (round(2 * math.log2(factor)) / 2):.2g}")


PERIODS = (8, 38, 113)
"""The periods at which the shares were measured."""
SHARES: Mapping[str, tuple[float, ...]] = {
    "adamw": (0.78, 0.56, -0.26),
    "muon": (0.94, 0.75, 0.11),
    "cosmos": (0.78, 0.69, -0.06),
}
"""The shares at ``PERIODS``, as the mean of the tasks. Other optimizers count as AdamW."""
MEASURED_STEPS = 256
"""The steps of the shortest measured runs. In a run a quarter as long, we assume the share of twice the period."""
FEWEST_ROUNDS = 6
"""Runs with fewer rounds do not enter ``SHARES``: they are much like averaging once, which only fine-tuning tolerates."""
MORE_WORKERS = 0.18
"""The share is lower by this for each doubling beyond two workers."""
MANY_WORKERS = 0.15
"""The share is lower by this much more for each doubling beyond eight. Both fit `simulations/benchmarks/many_sites_loss.py`."""
LAST_ROUNDS = 1.5
"""About how many exchanges of the whole model workers wait for at the end of a run."""
NEARLY = 1.05
"""The least speedup that justifies a more complex setup."""


class Speedup(NamedTuple):
    speedup: float
    """The factor by which all workers together reach a loss faster than the fastest worker alone."""
    is_measured: bool = True
    """Whether the number of workers, and the length and number of the rounds, are within the measured range."""

    @property
    def beats_one_machine(self) -> bool:
        return self.speedup >= NEARLY

    def verdict(self, num_workers: int) -> str:
        unknown = "so many workers" if num_workers > MAX_MEASURED_SENDERS else "so few or so long rounds"
        guess = "" if self.is_measured else f" (a guess: {unknown} were not measured)"
        times = f"{self.speedup:.1f}" if self.speedup >= 1 else f"{self.speedup:.2g}"
        estimate = f"{num_workers} workers learn about {times} times as fast as the fastest of them{guess}"
        if self.beats_one_machine:
            return f"this should beat one machine alone: {estimate}"
        return f"this will probably not beat one machine alone: {estimate}"


class ExtraWorkerGain(NamedTuple):
    """The speedup from adding one worker, which has the others' mean speed and batch, while the rounds stay the same."""

    num_workers: int
    gain: float

    @classmethod
    def of(cls, num_workers: int, speed: float, period: int, optimizer: str, steps: int | None) -> "ExtraWorkerGain":
        speed_with_one_more = speed * (num_workers + 1) / num_workers
        now = speedup_of_rounds(speed, 1.0, period, 0.0, optimizer, steps)
        with_one_more = speedup_of_rounds(speed_with_one_more, 1.0, period, 0.0, optimizer, steps)
        return cls(num_workers, with_one_more.speedup / now.speedup)

    @property
    def is_worth_having(self) -> bool:
        return self.gain >= NEARLY

    @property
    def verdict(self) -> str:
        percent = round(100 * (self.gain - 1))
        effect = f"about {percent} %" if percent > 0 else "no"
        estimate = f"one more such worker would make these {self.num_workers} learn {effect} faster"
        return estimate if self.is_worth_having else f"{estimate}: it is not worth having for speed, only for data of its own"


def share_of_gain(period: float, optimizer: str) -> float:
    """Interpolates the table over the logarithm of the period, and continues its last slope."""
    shares = SHARES.get(optimizer, SHARES["adamw"])
    if period <= PERIODS[0]:
        return shares[0]
    upper = next((index for index, measured in enumerate(PERIODS) if period <= measured), len(PERIODS) - 1)
    fraction = math.log(period / PERIODS[upper - 1]) / math.log(PERIODS[upper] / PERIODS[upper - 1])
    return shares[upper - 1] + fraction * (shares[upper] - shares[upper - 1])


def speedup_of_gradients(speed: float, computing: float, share: float = 1.0) -> Speedup:
    """Returns the speedup if gradients are averaged in every step.

    ``speed`` is the sum of the workers' speeds over the fastest one's, and ``computing`` the share of time without waiting.
    """
    return Speedup(speed**share * computing)


def speedup_of_rounds(
    speed: float, computing: float, period: int, link_steps: float, optimizer: str, steps: int | None
) -> Speedup:
    """Returns the speedup with rounds of ``period`` steps. ``speed`` and ``computing`` are as in :func:`speedup_of_gradients`.

    An exchange of the whole model takes as long as ``link_steps`` steps. The run has ``steps`` steps.
    """
    equivalent_period = period * math.sqrt(max(1.0, MEASURED_STEPS / (steps or MEASURED_STEPS)))
    gain_per_step = speed ** share_of_gain(equivalent_period, optimizer) / max(1.0, speed / 2) ** MORE_WORKERS
    gain_per_step /= max(1.0, speed / MANY_SENDERS) ** MANY_WORKERS
    final_wait = LAST_ROUNDS * link_steps / steps if steps else 0.0  # spread over the run's steps
    has_usual_rounds = equivalent_period <= PERIODS[-1] and (not steps or steps >= FEWEST_ROUNDS * period)
    return Speedup(gain_per_step / (1 / computing + final_wait), is_measured=has_usual_rounds and speed <= MAX_MEASURED_SENDERS)
