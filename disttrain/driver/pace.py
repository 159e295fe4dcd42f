"""Keeps workers of different speeds from waiting for each other.

Measurements (``speeds.py``) travel as the strategy's other small facts do, or with the rounds of an elastic run. When speeds have
changed for good, a loop that deals the data changes the shares. In any other loop, slower workers pass steps
(``step_counts.py``). Either way the strategy learns the work behind each step.
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from disttrain.driver.speeds import EQUAL_PERCENT, Effort, Evidence, Speed, Stopwatch, rows
from disttrain.driver.step_counts import (
    FULL,
    SHORTEST_REACH,
    Plan,
    Setting,
    counts_for,
    delay_of,
    gap_of,
    reach_of,
    steps_to_landing,
    why_no_passing,
)
from disttrain.errors import UserError, users_mistakes
from disttrain.log import logger
from disttrain.strategies.base import Strategy
from disttrain.worlds.world import InFlight

SHORTEST_WINDOW, FIRST_WINDOW = 8, 2
EARLY_WINDOWS = (4, 12)
"""Further steps after which a window ends, so that a large difference is known soon after the start."""
ASK = "put forward and backward under `if exchange.trains():`, or `if run.trains():`, and leave optimizer.step() outside"


class Pace:
    """One worker's side. ``steps`` returns the steps that it has made since it was attached. Call :meth:`begin` to measure.

    Attributes:
        decide: is called alike on all workers, after a step in which the verdict on their speeds has changed. None: equal.
        aside: returns the seconds so far that the loop has spent on evaluations and checkpoints.
        asks: whether the loop calls :meth:`trains`.
        hindrance: why this loop cannot pass steps although it asks, and the cure; empty if it can.
        trusts_clock: whether waiting for a processor is no excuse, as when compute is emulated by sleeping until a deadline.
        most: the most samples of a step that fit into this worker's memory, for ``decide``; 0 if no limit is known.
        totals: each worker's efforts so far, added up.
    """

    def __init__(self, strategy: Strategy, steps: Callable[[], int]) -> None:
        self.decide: Callable[[int, dict[int, Speed] | None], None] = self._by_the_clock
        self.aside: Callable[[], float] = lambda: 0.0
        self.say: Callable[[str], None] = logger.info
        self.hindrance = ""
        self.trusts_clock = False
        self.most = 0
        self.plan = Plan()
        self.totals: dict[int, Effort] = {}
        self._strategy = strategy
        self._steps = steps
        self._earlier_steps = 0  # of a resumed loop that counts from 0 again
        self._measures = self.asks = self._was_told_to_pass = self._has_told_the_cure = False
        self._has_ended = self._has_reported = False
        self._samples = self._weight = 1
        self._work_differs = False
        self._stopwatch = Stopwatch(self._idle_seconds)
        self._evidence = Evidence()
        self._unable: list[int] = []  # the workers whose loops cannot pass steps
        self._waited_for_slower = self._ahead = 0  # microseconds
        self._unheard: InFlight | Tensor | None = None
        self._due = 0  # the step after which it is heard
        self._last_window = 0

    def begin(self, setting: Setting = "auto", section: str = "") -> None:
        """Begins to measure. All workers must call it with the same setting, before they restore a checkpoint.

        Errors put ``section`` before the setting's name.
        """
        world = self._strategy.world
        with users_mistakes(section):
            self.plan = Plan(setting)
            if world.size == 1 and not world.elastic:
                self.plan = Plan()
                return
            self.plan.check(self._strategy)
        self._measures = self._strategy.lockstep
        self._prepare()

    @property
    def step(self) -> int:
        return self._earlier_steps + self._steps()

    @property
    def speeds(self) -> dict[int, Speed] | None:
        """The last verdict, as ``decide`` has got it."""
        return self._evidence.speeds

    def end(self) -> None:
        """Lets the loop train in all further steps, because the strategy has let go of it."""
        self._has_ended = True
        # These refer to the attachment, or to this object. As cycles, they would keep the model's memory until a collection.
        steps = self._steps()
        self._steps = lambda: steps
        self.decide = lambda step, speeds: None
        self._stopwatch = Stopwatch(lambda: 0.0)

    # --- the loop's side ---------------------------------------------------------------------------------------------

    def trains(self) -> bool:
        """Returns whether this worker trains in the next step. If not, the loop leaves out forward and backward only."""
        self.asks = True
        self._was_told_to_pass = not self._is_to_train
        return not self._was_told_to_pass

    @property
    def passes_unasked(self) -> bool:
        """Whether the next step is to be passed behind the back of a loop that never asks. Only an elastic one can bear that."""
        return not self.asks and not self._is_to_train

    @property
    def _is_to_train(self) -> bool:
        return self._has_ended or self.plan.trains(self._strategy.world.rank, self.step + 1, self._strategy)

    def set_work(self, samples: int, differs: bool, tokens: int | None = None) -> None:
        """Sets this worker's samples in a step, from the next one on. It counts in means by them, or else by ``tokens``.

        ``differs`` is whether workers count differently. It must be the same on all.
        """
        self._samples = samples
        self._weight = samples if tokens is None else tokens
        self._work_differs = differs
        self._prepare()

    # --- the driver's side -------------------------------------------------------------------------------------------

    def open_step(self, has_trained: bool) -> bool:
        """Runs before the strategy's part of a step. Returns False if the step is passed, whatever gradients there are."""
        is_passed, self._was_told_to_pass = self._was_told_to_pass, False
        if has_trained and not is_passed:
            self._refuse_to_ignore_counts()
            self._stopwatch.count(self._samples)
        return not is_passed

    def _refuse_to_ignore_counts(self) -> None:
        if not self._may_pass and not self.plan.is_automatic and self.plan.is_uneven(self.step):
            raise UserError(f"pace={self.plan.counts(self.step)} cannot be kept, because {self._why_not_this_loop}")

    def end_step(self, may_exchange: bool = True) -> None:
        """Runs after every step, passed ones too."""
        exchanges = may_exchange and self.exchanges_after(self._steps())
        if self._unheard is not None and (exchanges or self.step >= self._due):
            self.settle()
            means, self._unheard = self._unheard, None
            self._hear_means(means)
        if exchanges:
            self._send()
        self._prepare()

    def exchanges_after(self, steps: int) -> bool:
        """Returns whether workers exchange their measurements when they have made so many steps."""
        step = self._earlier_steps + steps
        return self._measures and not self._strategy.world.elastic and self._windows_in(step) != self._windows_in(step - 1)

    def settle(self) -> None:
        """Waits for measurements in flight, so that none is when the process ends."""
        if isinstance(self._unheard, InFlight):
            self._unheard = self._unheard.take()

    def _prepare(self) -> None:
        """Tells the strategy of the next step. In an elastic run work always counts, for all payloads must have one size."""
        strategy = self._strategy
        is_uneven = self.plan.is_uneven(self.step + 1)
        if self._work_differs or is_uneven or (self._measures and strategy.world.elastic):
            rate = self.plan.rate(strategy.world.rank, self.step + 1)
            strategy.work = torch.tensor([self._weight * rate], dtype=torch.float64, device="cpu")
        elif self._measures:
            strategy.work = None
        if hasattr(strategy, "may_average_gradients") and (is_uneven or self.plan.is_uneven(self.step)):
            strategy.may_average_gradients = not is_uneven
        if hasattr(strategy, "longest_step"):
            counts = self.plan.counts(self.step + 1) or [1]
            spans = (-(-max(counts) // count) for count in counts)
            strategy.longest_step = max(span for span in spans if span <= reach_of(strategy))

    # --- measurements ------------------------------------------------------------------------------------------------

    @property
    def _window(self) -> int:
        """The steps of a measurement. It has whole exchanges, and leaves the last one's numbers the time that deltas get."""
        gap = gap_of(self._strategy)
        return -(-max(SHORTEST_WINDOW, delay_of(self._strategy)) // gap) * gap

    def _windows_in(self, steps: int) -> int:
        return steps // self._window + sum(steps >= end for end in EARLY_WINDOWS)

    def _idle_seconds(self) -> float:
        traffic = self._strategy.world.traffic
        traffic.count_stalls()
        return traffic.exposed_seconds + self.aside()

    @property
    def _may_pass(self) -> bool:
        return (self.asks or self._strategy.world.elastic) and not self.hindrance

    def take_effort(self, is_member: bool) -> Effort | None:
        """Returns this worker's measurement for a round of an elastic run, once in every window.

        The first one goes with the first round that waits for this worker, so that a slow newcomer holds nobody up for long.
        """
        window = self._windows_in(self.step)
        is_due = window != self._last_window if self._has_reported else is_member and self._stopwatch.steps >= FIRST_WINDOW
        if not (self._measures and is_due):
            return None
        self._last_window, self._has_reported = window, True
        return self._lap()

    def _lap(self) -> Effort:
        effort = self._stopwatch.lap()
        return effort._replace(queued=0 if self.trusts_clock else effort.queued, may_pass=int(self._may_pass), most=self.most)

    def _send(self) -> None:
        """Sends this window's measurement as one row of a mean. It is heard when workers wait for each other anyway."""
        strategy, world = self._strategy, self._strategy.world
        table = torch.zeros(world.size, len(Effort._fields), dtype=torch.float64, device="cpu")
        table[world.rank] = table.new_tensor(self._lap())
        self._due = self.step + (steps_to_landing(strategy) or self._window)
        if not strategy.agrees_late:
            self._hear_means(strategy.agree(table.view(1, -1)))
        elif strategy.total_steps is None or self._due <= strategy.total_steps:
            self._unheard = strategy.agree_later(table.view(1, -1))

    def _hear_means(self, means: Any) -> None:
        size = self._strategy.world.size
        heard = (means.view(size, -1) * size).round().long().tolist()
        self.hear({worker: Effort(*row) for worker, row in enumerate(heard)})

    def hear(self, efforts: Mapping[int, Effort]) -> None:
        """Takes one window's measurements of the workers that are there. All workers must, after the same step."""
        for worker, effort in efforts.items():
            self.totals[worker] = effort.plus(self.totals.get(worker, Effort()))
        self._count_waiting(efforts)
        self._unable = [
            worker for worker, each in efforts.items() if (not each.may_pass if each.steps else worker in self._unable)
        ]
        if self._evidence.hear(efforts):
            self.decide(self.step, self._evidence.speeds)
            self._prepare()

    def _count_waiting(self, efforts: Mapping[int, Effort]) -> None:
        """Estimates how long this worker has waited for slower ones. It may get ahead by the delay before it has to."""
        rank = self._strategy.world.rank
        own = efforts.get(rank, Effort()).busy
        slowest = max((each.busy for worker, each in efforts.items() if worker != rank), default=0)
        if own and slowest:
            slack = own * delay_of(self._strategy) // self._window
            ahead = self._ahead + slowest - own
            self._waited_for_slower += max(0, ahead - slack)
            self._ahead = max(-slack, min(ahead, slack))

    # --- rounds by the clock -----------------------------------------------------------------------------------------

    def _by_the_clock(self, step: int, speeds: dict[int, Speed] | None) -> None:
        self.count_by(step, {worker: speed.cost * speed.work for worker, speed in (speeds or {}).items()})

    def count_by(self, step: int, step_times: Mapping[int, int] | None, keeps_total: bool = False) -> None:
        """Lets slower workers pass steps after ``step``, by the nanoseconds of each one's step. None: all make every step.

        ``keeps_total`` is whether other workers get the samples of a step that one passes.
        """
        if not self.plan.is_automatic:
            return
        counts: dict[int, int] = {}
        if step_times and (obstacle := self._obstacle):
            self._tell_the_cure(step_times, obstacle)
        elif step_times:
            barrier = 0 if delay_of(self._strategy) else gap_of(self._strategy)
            counts = counts_for(step_times, reach_of(self._strategy), barrier)
        before = self.plan.counts(step + 1)
        size = max(self._strategy.world.size, len(before), *(worker + 1 for worker in counts))
        before = [*before, *[FULL] * (size - len(before))]
        now = [counts.get(worker, FULL) for worker in range(size)]
        if now != before:
            self.plan.add(step + 1, now)
            for worker in step_times or range(size):
                self._tell_of_count(worker, before[worker], now[worker], step_times or {}, keeps_total)

    @property
    def _obstacle(self) -> str:
        """Why nobody can pass steps now. Whether there is one is the same on all workers."""
        strategy = self._strategy
        if reason := why_no_passing(strategy):
            return reason
        if reach_of(strategy) < SHORTEST_REACH:
            return "the workers meet in almost every step: choose a longer period or delay"
        return self._why_not_this_loop if self._unable else ""

    @property
    def _why_not_this_loop(self) -> str:
        return self.hindrance or f"the loop does not ask whether it should train: {ASK}"

    def _tell_the_cure(self, step_times: Mapping[int, int], obstacle: str) -> None:
        slowest = max(step_times, key=step_times.__getitem__)
        if self._has_told_the_cure or 100 * step_times[slowest] < EQUAL_PERCENT * min(step_times.values()):
            return
        if self._speaks_of(slowest):
            self.say(
                f"{self._slowness(slowest, step_times)}, and all wait for it. It cannot make fewer steps, because {obstacle}"
            )
        self._has_told_the_cure = True

    def _tell_of_count(self, worker: int, before: int, now: int, step_times: Mapping[int, int], keeps_total: bool) -> None:
        if 10 * abs(now - before) < before or not self._speaks_of(worker):
            return
        if now == FULL:
            self.say(f"step {self.step}: {self._name(worker)} keeps up again, and trains in every step")
        elif 2 * now * step_times[worker] < FULL * min(step_times.values()):
            self.say(f"{self._slowness(worker, step_times)}, and would hold the others up: it trains in {now / 10:.2g} % of the "
                     "steps, only to be measured. With a longer period or delay, or a smaller batch, it would help")  # fmt: skip
        else:
            rest = "others take its samples in the rest" if keeps_total else "the run sees fewer samples for that"
            self.say(f"{self._slowness(worker, step_times)}: so that nobody waits, it trains in {now / 10:.0f} % of the steps "
                     f"from now on, and {rest}. With pace=equal, all make every step")  # fmt: skip

    def _slowness(self, worker: int, step_times: Mapping[int, int]) -> str:
        own, least = step_times[worker], min(step_times.values())
        takes = f"takes {own / 1e9:.3g} s for a step, {own / least:.1f} times as long as the fastest"
        return f"step {self.step}: {self._name(worker)} {takes}"

    def _name(self, worker: int) -> str:
        return f"this worker ({worker})" if worker == self._strategy.world.rank else f"worker {worker}"

    def _speaks_of(self, worker: int) -> bool:
        return worker == self._strategy.world.rank or self._strategy.world.leads

    # --- records -----------------------------------------------------------------------------------------------------

    def facts(self) -> dict[str, Any]:
        """Returns a summary's entries, for the windows that all workers have heard; none if there were none."""
        counts = {"pace": dict(self.plan.record)} if self.plan.record else {}
        if not self.totals:
            return counts
        speeds = {
            worker: {"samples_per_second": 1e6 * each.work / each.busy, "steps": each.steps, "work": each.work}
            | {"busy_seconds": each.busy / 1e6}
            for worker, each in sorted(self.totals.items())
            if each.busy
        }
        waited = min(self._waited_for_slower / 1e6, self._strategy.world.traffic.exposed_seconds)
        return {"worker_speeds": speeds, "waiting_for_slower_seconds": waited} | counts

    def state(self) -> dict[str, Any]:
        """Returns plain values that are equal on all workers, except for the time waited."""
        return {
            "step": self.step,
            "workers": self._strategy.world.size,
            "record": rows(self.plan.record) if self.plan.is_automatic else None,
            "evidence": self._evidence.state(),
            "totals": rows(self.totals),
            "unable": list(self._unable),
            "waited": self._waited_for_slower,
        }

    def restore(self, saved: Mapping[str, Any] | None, of_this_run: bool = False) -> None:
        """Restores :meth:`state`. An elastic run that starts again numbers its workers anew, so it measures anew."""
        world = self._strategy.world
        self.settle()
        self._unheard = None
        self._stopwatch = Stopwatch(self._idle_seconds)
        if saved is not None and not world.elastic:
            self._earlier_steps = saved["step"] - self._steps()
        if saved is not None and (of_this_run or (saved["workers"] == world.size and not world.elastic)):
            self.totals = {worker: Effort(*each) for worker, each in saved["totals"]}
            self._unable = list(saved["unable"])
            self._waited_for_slower = self._waited_for_slower if of_this_run else saved["waited"]
            if saved["record"] is not None or not self.plan.is_automatic:  # otherwise speeds are known, but nobody has acted
                self._evidence.restore(saved["evidence"])
            if self.plan.is_automatic:
                self.plan.record = dict(saved["record"] or ())
        self._last_window = self._windows_in(self.step)
        self._prepare()
