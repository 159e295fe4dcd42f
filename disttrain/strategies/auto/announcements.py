"""Tells the user what ``auto`` has chosen, why, whether that beats one machine, and which learning rate suits it.

The sentences in which ``auto`` and ``disttrain plan`` say what they have found.
"""

from typing import NamedTuple

from disttrain.core.log import logger
from disttrain.core.quantities import format_bit_rate, format_duration
from disttrain.strategies.auto.decision import RoundSettings, Timing, is_thrifty
from disttrain.strategies.auto.estimates import SpeedEstimates
from disttrain.strategies.auto.measuring import SECOND
from disttrain.strategies.auto.speedup import OneMore, RateFactors, Speedup, speedup_of_gradients, speedup_of_rounds
from disttrain.strategies.base import Strategy
from disttrain.strategies.optimizer_kind import Steps
from disttrain.strategies.roles import counted_steps, trains_on
from disttrain.strategies.thin_link.defaults import has_adapters
from disttrain.worlds.same_start import speaks

CURES = "longer steps (a larger batch), fewer trained parameters (LoRA), a longer run or a faster link would help"


def rounded_time(microseconds: float) -> str:
    return f"{microseconds / 1e3:.3g} ms" if microseconds < 999_500 else f"{microseconds / SECOND:,.1f} s"


def link_text(bits_per_second: float, latency_seconds: float) -> str:
    rate, latency = (float(f"{value:.3g}") for value in (bits_per_second, latency_seconds))
    written = f"{rate / 1e6:g}mbit" if 1e6 <= rate < 1e9 else format_bit_rate(rate)  # the shortest may be 9440kbit
    return f"{written}, latency {format_duration(latency)}"


def budget_text(bits_per_second: float, step_seconds: float, parameters: int) -> str:
    bits = bits_per_second * step_seconds / parameters
    return f"{f'{bits:.2g}' if bits < 10 else f'{bits:,.0f}'} bits for each parameter and step"


def decision_text(rounds: RoundSettings | None, fragments: int, refines: bool = True) -> str:
    """Names the settings with which ``thin_link`` does the same."""
    if rounds is None:
        return "gradients in every step, as ddp does with less memory"
    return f"thin_link period={rounds.period} fragments={fragments} delay={rounds.delay}" + " refines_steps=true" * refines


class Chosen(NamedTuple):
    rounds: RoundSettings | None
    """None for gradients."""
    timing: Timing
    optimizer: str
    steps: Steps
    refines: bool


class ChoiceAnnouncer:
    """``given_link`` is the user's setting, in bits per second."""

    def __init__(self, strategy: Strategy, known: SpeedEstimates, given_link: float | None) -> None:
        self._strategy, self._known, self._given_link = strategy, known, given_link
        self.has_told = False
        self._judged_workers = 0
        self._has_told_of_enough = False
        self._told_factors: RateFactors | None = None
        self._verdicts: set[tuple[int, bool]] = set()  # each is told once, for near the limit they would take turns

    @property
    def _speaks(self) -> bool:
        world = self._strategy.world
        return bool(self._known.measures.step) and speaks(world) and (world.size > 1 or world.elastic)

    def tell(self, verb: str, chosen: Chosen, is_by_the_link: bool) -> None:
        """A choice follows from the link's speed, or else from the times of exchanges."""
        self.has_told = True
        if not self._speaks:
            return
        strategy, measures, link = self._strategy, self._known.measures, self._known.link
        found = [f"a step takes {rounded_time(measures.step)}"]
        if not self._known.has_the_link:
            found.append("the first exchanges will show whether the link needs longer rounds")
        elif is_by_the_link:
            rate = self._given_link or 8 * link.bytes_per_second
            speed = link_text(rate, link.latency / SECOND)
            found.append(f"the link {'is set to' if self._given_link else 'carries'} {speed}")
            found.append(budget_text(rate, measures.step / SECOND, strategy.world.part.whole(strategy.layout).numel))
        elif chosen.rounds is not None:
            found.append(f"a fragment's exchange {rounded_time(measures.exchange)}")
        if is_thrifty(chosen.timing):
            found.append("rounds are longer than the link needs, because a bucket bills every exchange")
        decision = decision_text(chosen.rounds, chosen.timing.fragments, chosen.refines)
        strategy.context.tell(f"step {counted_steps(strategy)}: auto {verb} {decision} ({'; '.join(found)})")
        self._tell_worth(chosen)

    def judge_other_workers(self, chosen: Chosen) -> None:
        if self.has_told and self._known.has_steady_workers and self._known.measures.workers != self._judged_workers:
            self._tell_worth(chosen)

    def _tell_worth(self, chosen: Chosen) -> None:
        """Says whether the workers beat one machine, if that is news. After a resume, the measures may be of other workers."""
        workers = self._known.measures.workers
        if not (self._speaks and self._known.has_the_link) or workers == 1 or workers != len(self._strategy.world.members):
            return
        worth = self.worth(chosen)
        self._judged_workers = workers
        if (workers, worth.beats_one_machine) in self._verdicts:
            return
        self._verdicts.add((workers, worth.beats_one_machine))
        if worth.beats_one_machine:
            self._strategy.context.tell(worth.verdict(workers))
            self._tell_of_enough_workers(chosen)
            self._tell_the_rate(chosen)
        else:
            logger.warning(f"{worth.verdict(workers)}; {CURES}")

    def _tell_of_enough_workers(self, chosen: Chosen) -> None:
        if chosen.rounds is None or self._has_told_of_enough:
            return
        measures, steps = self._known.measures, self._strategy.context.total_steps
        further = OneMore.beside(measures.workers, measures.speed / 1000, chosen.rounds.period, chosen.optimizer, steps)
        if not further.is_worth_having:
            self._has_told_of_enough = True
            self._strategy.context.tell(further.verdict)

    def _tell_the_rate(self, chosen: Chosen) -> None:
        measures = self._known.measures
        factors = RateFactors.of(
            measures.speed / 1000, chosen.steps, has_adapters(self._strategy.world.part.whole(self._strategy.layout))
        )
        if chosen.rounds is not None and factors is not None and factors != self._told_factors:
            self._told_factors = factors
            self._strategy.context.tell(factors.advice(measures.workers))

    def worth(self, chosen: Chosen) -> Speedup:
        strategy, measures, rounds, timing = self._strategy, self._known.measures, chosen.rounds, chosen.timing
        speed = measures.speed / 1000
        if rounds is None:
            return speedup_of_gradients(speed, measures.step / (measures.step + measures.waiting))
        link_steps = timing.fragments * measures.exchange / measures.step
        computing = min(1.0, rounds.period * measures.step / max(1, timing.round)) if not trains_on(strategy) else 1.0
        return speedup_of_rounds(speed, computing, rounds.period, link_steps, chosen.optimizer, strategy.context.total_steps)
