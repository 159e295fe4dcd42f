"""Reports the requests, gigabytes and price per day of a run that goes through a storage bucket.

The use depends on the time of a step, on waiting, and on the rounds that ``auto`` chooses. So it is measured over whole rounds,
as soon as one has passed undisturbed. It is reported again if it changes much.
"""

from typing import NamedTuple

from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.hub.protocol.bucket_costs import DailyUse
from disttrain.hub.protocol.messages import Mean, Record
from disttrain.strategies.auto.choice import FIRST_STEPS
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of

LATER_SECONDS = 60.0
"""The least length of every measurement but the first."""
REPORTED_CHANGE = 1.5
"""The factor by which the price must change to be reported again."""


class Window(NamedTuple):
    """The beginning of a measurement. A measurement begins anew if the period changes, or a worker comes or goes."""

    step: int
    at: float
    period: int
    notices: int


class BucketBill:
    """Measures and reports the daily use. It reports only if the run goes through a bucket, and this worker leads its host.

    A lane job calls :meth:`note_record`, which appends to a list. The loop's thread calls the rest, and reads a copy of that
    list.
    """

    def __init__(self, strategy: Strategy, world: ElasticWorld) -> None:
        self._strategy, self._world, self._log = strategy, world, world.log
        self._cold_steps = FIRST_STEPS  # in which kernels are compiled, and auto probes the link
        self._window: Window | None = None
        self._exchanges: list[tuple[int, int, Mean | None]] = []  # with step and size
        self._reported: DailyUse | None = None

    def begin(self) -> None:
        if self._world.bills_requests:
            self._report(
                "this run goes through a bucket: its requests and gigabytes a day are reported after the first whole round"
            )

    def note_record(self, record: Record) -> None:
        if self._window is not None and record.contributions:
            self._exchanges.append((record.step, record.contributions[0].size, record.mean))

    def end_step(self, step: int) -> None:
        if not self._world.bills_requests:
            return
        if self._cold_steps:
            self._cold_steps -= 1
            return
        run_state, window = self._log.run_state, self._window
        now = Window(step, self._log.connection.clock.monotonic(), self._strategy.period, len(run_state.notices))
        takes_part = self._log.worker in run_state.newest.members  # otherwise it skips steps, to catch up
        if window is not None and takes_part and (window.period, window.notices) == (now.period, now.notices):
            if (use := self._measured(window, now)) is None:
                return
            if self._reported is None or not 1 / REPORTED_CHANGE < use.dollars / self._reported.dollars < REPORTED_CHANGE:
                self._reported = use
                self._report(f"step {step}: through the bucket, {use}")
        self._window = now
        self._exchanges = []

    def _measured(self, began: Window, now: Window) -> DailyUse | None:
        """Returns the daily use, by the rounds whose exchanges have all landed; None if it is too early.

        It assumes two sites or more.
        """
        steps = (now.step - began.step - rounds_of(self._strategy).cadence.in_flight) // now.period * now.period
        if steps <= 0 or now.at - began.at <= (0.0 if self._reported is None else LATER_SECONDS):
            return None
        counted = [(size, mean) for step, size, mean in list(self._exchanges) if began.step < step <= began.step + steps]
        sizes, means = [size for size, _ in counted], [mean.size for _, mean in counted if mean is not None]
        sites = max(2, len(self._log.last.members), self._log.run_state.spec.least)
        return DailyUse.of(sites, sizes, (now.at - began.at) * steps / (now.step - began.step), means) if sizes else None

    def _report(self, text: str) -> None:
        if self._world.leads:
            self._strategy.context.notify(text)
