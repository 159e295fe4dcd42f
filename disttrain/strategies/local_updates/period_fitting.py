"""Fits the rounds of ``co2`` to the link. An exchange may take a whole round, so rounds are made just long enough to hide it.

Workers report the times of their steps and exchanges as integers, on the lane of the exchanges. They read the reports a round
later, so nobody waits for them, and all make the same change in the same step. In a simulation, exchanges take no time.
"""

from statistics import median_low

import torch
from torch import Tensor

from disttrain.core.parameters import Layout
from disttrain.core.quantities import rounded_time
from disttrain.strategies.local_updates.cost_saving import CostSaving
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.reports import SECOND, Reporter
from disttrain.strategies.pending import Pending
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.world import CPU, InFlight, Lane, World

LEEWAY = 140
"""A new period makes a round last this percentage of an exchange's time."""
TIGHT = 110
"""Rounds grow if they last less than this percentage."""
AMPLE = 250
"""Rounds shrink if they last more than this percentage."""
STEPS_BETWEEN_REPORTS = 16
FIRST_ROUNDS = 5
"""The rounds at the start that all send a report."""


def period_for(exchange: int, step: int, leeway: int = LEEWAY) -> int:
    """Returns the steps that give an exchange ``leeway`` percent of its time. Both times are in microseconds."""
    return -(-exchange * leeway // (100 * max(1, step)))  # rounded up


class PeriodFitter:
    """Times this worker's steps and exchanges, and chooses periods of at least ``shortest`` steps.

    Only the training loop's thread uses this class. It fits the longest of the latest exchanges. ``in_fragments``, it fits their
    median, because one slow exchange would lengthen the rounds of all fragments.

    Attributes:
        times: the microseconds of an exchange and of a step, by which the period was last changed.
    """

    def __init__(self, lane: Lane, timer: StepTimer, shortest: int, cost_saving: CostSaving, in_fragments: bool = False) -> None:
        self._lane = lane
        self._in_fragments = in_fragments
        self._reporter = Reporter(timer)
        self._shortest = shortest
        self._cost_saving = cost_saving
        # One slot, number 0, for the reports in flight. Its result is two integers: see _summary().
        self._reports = Pending([2], torch.zeros(1, 2, dtype=torch.int64, device=CPU), _summary)
        self._exchanges: list[int] = []  # since the last report
        self.times = (0, 0)
        self._is_warm = False

    def count_step(self) -> None:
        self._reporter.end_step(work=1.0)
        self._reporter.begin_step()

    def note_exchange(self, seconds: float) -> None:
        """A process's first exchange does not count, because it compiles the compressor's loops."""
        if self._is_warm:
            self._exchanges.append(round(seconds * SECOND))
        self._is_warm = True

    def next_period(self, steps: int, period: int, delay: int) -> int:
        """Returns the steps between the next exchanges, and sends a report if one is due. All call it once in ``delay`` steps."""
        summary = self._reports.take(0)  # before the next report takes its slot
        self._report_if_due(steps, delay)
        if summary is None:
            return period
        exchange, step = summary[0].tolist()
        if exchange == 0 or step == 0:  # not measured yet
            return period
        if self._fitting(exchange, step, TIGHT) <= period <= self._fitting(exchange, step, AMPLE):
            return period
        self.times = (exchange, step)
        return self._fitting(exchange, step, LEEWAY)

    def _report_if_due(self, steps: int, period: int) -> None:
        """Starts to gather the workers' times: from the second round on, and after ``FIRST_ROUNDS`` more rarely."""
        is_due = steps <= FIRST_ROUNDS * period or steps % STEPS_BETWEEN_REPORTS < period
        if is_due and steps > period:
            exchanges = self._exchanges or [0]
            report = [median_low(exchanges) if self._in_fragments else max(exchanges), self._reporter.take_report().step]
            rows = torch.tensor([report] * len(self._lane.ids), device=CPU)
            self._reports.post(0, self._lane.start(self._lane.gather, rows))
            self._exchanges = []

    def _fitting(self, exchange: int, step: int, leeway: int) -> int:
        return max(self._shortest, period_for(exchange, step, leeway), self._cost_saving.period(step, 1, leeway))

    def settle(self) -> None:
        self._reports.settle(shard_group=self._lane.shard_group)

    def discard(self) -> None:
        self._reports.discard()

    @property
    def state(self) -> dict[str, Tensor]:
        return {f"report.{name}": state for name, state in self._reports.state.items()}


class WithFittedPeriod(LocalUpdates):
    """The base of a method whose exchange has time until the next one starts. A round has one exchange for each fragment."""

    @property
    def fits_link(self) -> bool:
        raise NotImplementedError

    @property
    def gap(self) -> int:
        """The steps that each fragment has the link to itself, rounded up."""
        return -(-self.period // len(self.fragments))

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._fitter: PeriodFitter | None = None
        self._logged_period = self.period
        if self.fits_link:
            cost_saving = CostSaving.for_a_bucket(self.context.total_steps) if world.bills_requests else CostSaving()
            cost_saving = CostSaving(cost_saving.longest_period // len(self.fragments))
            in_fragments = len(self.fragments) > 1
            self._fitter = PeriodFitter(self.lane, self.context.step_timer, self.config.delay, cost_saving, in_fragments)

    def after_step(self) -> None:
        if self._fitter is not None:
            self._fitter.count_step()
        super().after_step()

    def _receive(self, flight: InFlight) -> Tensor:
        """Also records the duration of each exchange whose result the engine takes."""
        mean = super()._receive(flight)
        if self._fitter is not None:
            self._fitter.note_exchange(flight.seconds)
        return mean

    def fit_period(self) -> None:
        """Chooses the period of the next round. It logs the first change, and then only large ones."""
        if self._fitter is None:
            return
        delay = self._fitter.next_period(self.steps, self.gap, self.delay)
        if delay == self.gap:
            return
        period = delay * len(self.fragments)
        self.timetable.change(self.steps, period, delay, anew=period == delay)
        is_first_change = self._logged_period == self.config.period
        is_large_change = 2 * period <= self._logged_period or period >= 2 * self._logged_period
        if (is_first_change or is_large_change) and logs_for_host(self.world):
            self._logged_period = period
            exchange, step = map(rounded_time, self._fitter.times)
            times = f"a step takes {step}, and an exchange {exchange}"
            self.context.notify(f"step {int(self._steps)}: {self.config.name} changes to rounds of {period} steps ({times})")

    def finish(self) -> Tensor:
        if self._fitter is not None:
            self._fitter.discard()
        return super().finish()

    def settle(self) -> None:
        super().settle()
        if self._fitter is not None:
            self._fitter.settle()

    @property
    def metrics(self) -> dict[str, float]:
        if self._fitter is None:
            return super().metrics
        return super().metrics | {"period": float(self.period)}

    @property
    def shared(self) -> dict[str, Tensor]:
        """With a fitted period, the timetable no longer follows from the config, so checkpoints must hold it."""
        if self._fitter is None:
            return super().shared
        return super().shared | self._fitter.state | {"timetable": self.timetable.state}


def _summary(reports: InFlight) -> Tensor:
    """Returns the shortest exchange, which has not waited for a slow worker, and the slowest step. Times of 0 are unknown."""
    exchanges, steps = reports.take()[0].T.tolist()
    return torch.tensor([[min(filter(None, exchanges), default=0), max(steps)]], device=CPU)
