"""Logs what ``auto`` has chosen, why, whether that beats one machine, and which learning rate suits it.

``disttrain plan`` uses the same functions to word its results.
"""

from typing import NamedTuple

from disttrain.core.log import logger
from disttrain.core.quantities import rounded_time
from disttrain.strategies.auto.decision import RoundSettings, Timing, are_even, saves_cost
from disttrain.strategies.auto.estimates import SpeedEstimates
from disttrain.strategies.auto.gradients import SAME_RECIPE, SHARES, TEXTS, Gradients
from disttrain.strategies.auto.measuring import SECOND
from disttrain.strategies.auto.speedup import ExtraWorkerGain, RateFactors, Speedup, speedup_of_gradients, speedup_of_rounds
from disttrain.strategies.auto.step_time import StepTime
from disttrain.strategies.auto.timeline import link_text
from disttrain.strategies.base import Strategy
from disttrain.strategies.optimizer_kind import Steps
from disttrain.strategies.roles import counted_steps, trains_on
from disttrain.strategies.thin_link.defaults import has_adapters
from disttrain.worlds.same_start import logs_for_host

SPEEDUP_ADVICE = "longer steps (a larger batch), fewer trained parameters (LoRA), a longer run or a faster link would help"


def budget_text(bits_per_second: float, step_seconds: float, parameters: int) -> str:
    bits = bits_per_second * step_seconds / parameters
    written = f"{bits:.2g}" if bits < 10 else f"{bits:,.0f}"
    return f"{written} bits for each parameter and step"


def decision_text(rounds: RoundSettings | None, fragments: int, refines: bool = True, way: Gradients = Gradients.EXACT) -> str:
    """Names the settings with which another strategy does the same."""
    if rounds is None:
        return TEXTS[way]
    refining = " refines_steps=true" if refines else ""
    return f"thin_link period={rounds.period} fragments={fragments} delay={rounds.delay}{refining}"


class Chosen(NamedTuple):
    """The present choice of ``auto``, with all that an announcement needs to know about it."""

    rounds: RoundSettings | None
    """The period and delay; None if gradients are averaged in every step."""
    timing: Timing
    optimizer: str  # its class's name in lower case
    steps: Steps  # the optimizer's kind
    refines: bool
    way: Gradients = Gradients.EXACT
    before: StepTime | None = None
    """The measured step of the way that this choice replaces."""


class ChoiceAnnouncer:
    """Logs the choices of ``auto`` through one worker of each host, in the training loop's thread.

    ``given_link`` is the bandwidth that the user has set, in bits per second.
    """

    def __init__(self, strategy: Strategy, estimates: SpeedEstimates, given_link: float | None) -> None:
        self._strategy = strategy
        self._estimates = estimates
        self._given_link = given_link
        self.has_announced = False
        self._judged_workers = 0  # the number of workers in the last estimate of the speedup
        self._has_announced_enough = False
        self._announced_factors: RateFactors | None = None
        self._has_announced_recipe = False
        # The logged pairs (number of workers, beats one machine). Each is logged once, or they would alternate near the limit.
        self._verdicts: set[tuple[int, bool]] = set()

    @property
    def _should_log(self) -> bool:
        world = self._strategy.world
        return bool(self._estimates.measures.step) and logs_for_host(world) and world.has_others

    @property
    def _are_too_uneven_for_gradients(self) -> bool:
        """Whether the link would suit gradients, but the workers' speeds do not."""
        estimates = self._estimates
        measures = estimates.measures
        is_no_reason = estimates.load.elastic or self._strategy.context.waits_for_the_slowest
        if is_no_reason or are_even(measures.step, measures.fastest_step):
            return False
        return estimates.way_to_begin(estimates.link, counted_steps(self._strategy)) is not None

    def announce(self, verb: str, chosen: Chosen, is_by_the_link: bool) -> None:
        """Logs a choice and its reason: the link's speed if ``is_by_the_link``, and otherwise the duration of exchanges."""
        self.has_announced = True
        if not self._should_log:
            return
        strategy = self._strategy
        reasons = self._reasons(chosen, is_by_the_link)
        decision = decision_text(chosen.rounds, chosen.timing.fragments, chosen.refines, chosen.way)
        strategy.context.notify(f"step {counted_steps(strategy)}: auto {verb} {decision} ({'; '.join(reasons)})")
        self._announce_speedup(chosen)
        if chosen.rounds is None and not self._has_announced_recipe:
            self._has_announced_recipe = True
            strategy.context.notify(SAME_RECIPE)

    def _reasons(self, chosen: Chosen, is_by_the_link: bool) -> list[str]:
        strategy = self._strategy
        measures = self._estimates.measures
        link = self._estimates.link
        reasons = [f"a step takes {rounded_time(measures.step)}"]
        if not self._estimates.is_link_known:
            reasons.append("the first exchanges will show whether the link needs longer rounds")
        elif is_by_the_link:
            rate = self._given_link or 8 * link.bytes_per_second
            speed = link_text(rate, link.latency / SECOND)
            reasons.append(f"the link {'is set to' if self._given_link else 'carries'} {speed}")
            if chosen.before is None:
                reasons.append(budget_text(rate, measures.step / SECOND, strategy.world.part.whole(strategy.layout).numel))
            else:
                compressing = rounded_time(chosen.before.compressing * SECOND)
                waiting = rounded_time(chosen.before.waiting * SECOND)
                reasons.append(f"so far, compressing has added {compressing} to a step, and waiting for the link {waiting}")
        elif chosen.rounds is not None:
            reasons.append(f"a fragment's exchange {rounded_time(measures.exchange)}")
        if chosen.rounds is not None and self._are_too_uneven_for_gradients:
            reasons.append(
                f"the fastest worker's step takes {rounded_time(measures.fastest_step)}, so it would wait for gradients"
            )
        if saves_cost(chosen.timing):
            reasons.append("rounds are longer than the link needs, because a bucket bills every exchange")
        return reasons

    def announce_if_workers_changed(self, chosen: Chosen) -> None:
        if self.has_announced and self._estimates.has_steady_workers and self._estimates.measures.workers != self._judged_workers:
            self._announce_speedup(chosen)

    def _announce_speedup(self, chosen: Chosen) -> None:
        """Logs whether the workers beat one machine, if that is news. After a resume, the measures may be of other workers."""
        if not (self._should_log and self._estimates.is_link_known):
            return
        workers = self._estimates.measures.workers
        if workers == 1 or workers != len(self._strategy.world.members):
            return
        worth = self.worth(chosen)
        self._judged_workers = workers
        if (workers, worth.beats_one_machine) in self._verdicts:
            return
        self._verdicts.add((workers, worth.beats_one_machine))
        if worth.beats_one_machine:
            self._strategy.context.notify(worth.verdict(workers))
            self._announce_enough_workers(chosen)
            self._announce_learning_rate(chosen)
        else:
            logger.warning(f"{worth.verdict(workers)}; {SPEEDUP_ADVICE}")

    def _announce_enough_workers(self, chosen: Chosen) -> None:
        """Logs once that one more worker would hardly help, if that is so."""
        if chosen.rounds is None or self._has_announced_enough:
            return
        measures = self._estimates.measures
        steps = self._strategy.context.total_steps
        further = ExtraWorkerGain.of(measures.workers, measures.speed / 1000, chosen.rounds.period, chosen.optimizer, steps)
        if not further.is_worth_having:
            self._has_announced_enough = True
            self._strategy.context.notify(further.verdict)

    def _announce_learning_rate(self, chosen: Chosen) -> None:
        measures = self._estimates.measures
        layout = self._strategy.world.part.whole(self._strategy.layout)
        factors = RateFactors.of(measures.speed / 1000, chosen.steps, has_adapters(layout))
        if chosen.rounds is not None and factors is not None and factors != self._announced_factors:
            self._announced_factors = factors
            self._strategy.context.notify(factors.advice(measures.workers))

    def worth(self, chosen: Chosen) -> Speedup:
        """Estimates how much faster the workers learn with this choice than the fastest of them alone."""
        strategy = self._strategy
        measures = self._estimates.measures
        rounds = chosen.rounds
        timing = chosen.timing
        speed = measures.speed / 1000  # of all workers together, in units of the fastest one
        if rounds is None:
            return speedup_of_gradients(speed, self._estimates.computing_share, SHARES[chosen.way])
        link_steps = timing.fragments * measures.exchange / measures.step
        computing = 1.0  # the share of the time in which workers do not wait
        if not trains_on(strategy):
            computing = min(1.0, rounds.period * measures.step / max(1, timing.round))
        return speedup_of_rounds(speed, computing, rounds.period, link_steps, chosen.optimizer, strategy.context.total_steps)
