"""Keeps workers of different speeds from waiting for each other.

Each worker times windows of a few steps, and its timing of one window is an *effort*. All workers receive the same efforts after
the same step (`driver/status.py`), and so change the table of work alike. If the loop takes its batches from the table, slower
workers get smaller shares. They skip steps if even the smallest share takes them too long, and the others take their samples. If
the loop makes its own batches, those of skipped steps are lost, so a fixed run skips steps only if the user asks for that.
Either way the strategy learns how much work is behind each step. A simulation only follows the table that it was given.

The table of work (`allocation.py`) has a row for each step.

In each step, the loop may ask ``trains``, and the driver calls ``open_step`` and then ``prepare``. After a window come
``take_effort`` and ``receive_efforts``, which calls ``decide`` if speeds have changed. Elastic runs have a subclass.

A strategy's ``cadence`` is in steps: an exchange starts every ``gap``, and a worker may get ahead of the others by ``delay``. Its
``reach`` is how many steps the others can make during one step of a slow worker, before they have to wait.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

import torch

from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.driver.balance.allocation import Allocation, Change, Row, divide_up, gradient_weights
from disttrain.driver.balance.messages import BalanceReporter
from disttrain.driver.balance.settings import MEASURED_PACES, BatchRules, PaceSetting, check_pace, given_pace, why_no_skipping
from disttrain.driver.balance.speeds import FULL, Speed, SpeedEvidence, counts_for, rows, shares_for, times_to_skip_by
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of, steps_late, trains_on
from disttrain.worlds.timer import Effort

SHORTEST_WINDOW = 8
"""The minimum number of steps in a regular window."""
EARLY_WINDOWS = (4, 12)
"""Further steps after which a window ends, so that a large difference is known soon after the start."""
SHORTEST_REACH = 3
"""Skipping steps gains nothing if a worker may lag by fewer than this many steps before the others wait."""
MOST_AHEAD = 4
"""The most steps for which a script may prefetch batches. If it is further ahead, it takes several batches for each step."""
ASK = "put forward and backward under `if exchange.trains():`, or `if run.trains():`, and leave optimizer.step() outside"
"""The fix for a loop that cannot skip steps."""
LOSES_SAMPLES = 'nobody would train on the batches that it skips: to allow that, set attach(pace="skip") or training.pace=skip'


class CountsSteps(Protocol):
    steps: int


class Balancer:
    """One process's copy of the table of work, and the decisions that change it.

    The strategy must have begun, and nothing is balanced before :meth:`begin`. The loop's thread calls all methods. In an elastic
    run, a lane job also calls :meth:`compare_epochs`, which only logs.

    Attributes:
        row: the work of the next step. ``last_row`` is the work of the last step.
        weight: the weight of this worker's loss in the next step, 1 with equal shares. ``last_weight`` is the last step's.
        has_skipped: whether this worker has skipped the last step.
        outrun_until: this worker misses all steps up to this number, because an elastic run has made them without it.
        slowest_step_seconds: the time that the slowest worker needs for a common step; 0 until all are measured.
        fastest_step_seconds: the least time for a step among the workers that skip none; 0 until one is measured.
        measures: whether workers exchange their efforts.
        totals: the sum of each worker's efforts so far.
        asks: whether the loop calls :meth:`trains`.
        skip_obstacle: why this loop cannot skip steps although it asks, and the fix; empty if it can.
        steps_taken: the steps whose batches the loop has taken, if it may prefetch.
        most: the most samples of a step that fit into this worker's memory; 0 if no limit is known.
        epochs: how often this worker goes through its own data in the whole run; None if it has no data of its own.
    """

    def __init__(self, strategy: Strategy, counts: CountsSteps) -> None:
        self._strategy = strategy
        self._world = strategy.world
        self._counts = counts
        self.table = Allocation(own_batches=Row(1))  # until batch sizes are known, each step counts as one sample
        self.rules = BatchRules()
        self.row = Row(1)
        self.last_row = Row(1)
        self.weight = 1.0
        self.last_weight = 1.0
        self.totals: dict[int, Effort] = {}
        self.has_skipped = False
        self.measures = False
        self.asks = False
        self.skip_obstacle = ""
        self.epochs: float | None = None
        self.steps_taken = 0
        self.most = 0
        self.outrun_until = 0
        self.slowest_step_seconds = 0.0
        self.fastest_step_seconds = 0.0
        self._is_active = False
        self._sets_pace = False  # whether the pace follows the speeds
        self._may_lose_samples = False
        self._was_told_to_skip = False
        self._has_own_data = False
        self._earlier_steps = 0  # of a resumed loop that counts from 0 again
        self._evidence = SpeedEvidence()
        self._cannot_skip: list[int] = []  # the workers whose loops cannot skip steps
        self._waited_for_slower = 0  # microseconds
        self._ahead = 0  # microseconds by which this worker is ahead of the slowest other one
        self._last_window = 0  # the tick at which the last window has ended

    def begin(
        self,
        pace: PaceSetting = "auto",
        batches: BatchRules | Row | None = None,
        say: Callable[[str], None] = logger.info,
        trusts_clock: bool = False,
        weighs_gradients: bool = True,
    ) -> None:
        """Begins to balance. All workers must call it with the same settings, before they restore a checkpoint.

        Args:
            pace: "auto", "skip", "equal", or the workers' counts: see :data:`PaceSetting`.
            batches: a config's rules, which apply from :meth:`divide_batches` on, or the sizes of a loop's own batches.
            say: shows a message.
            trusts_clock: whether time in the operating system's run queue counts as slowness, as when sleep emulates compute.
            weighs_gradients: False if the loop itself scales its loss by its part of all workers' tokens.
        """
        world = self._world
        if isinstance(batches, BatchRules):
            self.rules = batches
            self.table.slot = batches.slot
            self.table.shares = batches.given_shares(world)
        elif batches is not None:
            self.table.own_batches = batches
        if world.has_others:
            with users_mistakes("training." if isinstance(batches, BatchRules) else ""):
                self.table.pace = given_pace(pace)
                check_pace(self.table.pace, self._strategy)
            self._sets_pace = pace in MEASURED_PACES
            self._may_lose_samples = pace != "auto" or world.elastic
            self.measures = self._strategy.lockstep
            has_own_batches = not isinstance(batches, BatchRules) and not world.elastic
            self._strategy.context.waits_for_the_slowest = has_own_batches and pace in ("auto", "equal")
        self._messages = BalanceReporter(world, say)
        self._trusts_clock = trusts_clock
        self._weighs_gradients = weighs_gradients
        self._own_workers: list[int] = world.ids.tolist()
        self._is_active = True
        self.prepare()

    @property
    def step(self) -> int:
        return self._earlier_steps + self._counts.steps

    @property
    def tick(self) -> int:
        """The step of the strategy's timetable, by which workers agree even if they train on while rounds are late."""
        return self.step - steps_late(self._strategy)

    @property
    def has_missed(self) -> bool:
        """Whether this worker has skipped the last step because an elastic run had made it already."""
        return self.has_skipped and self.step <= self.outrun_until

    @property
    def keeps_pace(self) -> bool:
        """Whether slower workers must make all steps that the table has for them, so that the others must not outrun them."""
        return self._is_active and (self._has_own_data or not self._sets_pace)

    def end(self) -> None:
        """Lets the loop train in all further steps, because the strategy was detached."""
        self._is_active = False

    # --- the loop's side ---------------------------------------------------------------------------------------------

    def divide_batches(self, unit: int = 1, fills_gaps: bool = False) -> None:
        """Notes that the loop takes its batches from the table. All workers must call it after the same step."""
        self.rules = replace(self.rules, unit=unit, fills_gaps=fills_gaps)
        self.table.own_batches = None
        self._follow_the_rules()

    def count_by_data(self, importance: Mapping[int, float], samples: int, batch_size: int) -> None:
        """Weighs workers by the sizes of their own data. This worker has ``samples``, and takes ``batch_size`` in a step.

        ``importance`` has a factor for each worker's work, and must be the same on all. A ``batch_size`` of 0 means unknown.
        """
        if len(set(importance.values())) > 1:
            self.table.importance = importance
        steps = self._strategy.context.total_steps
        if steps and batch_size:
            self.epochs = float(f"{steps * batch_size / samples:.3g}")
            self.compare_epochs(self.epochs * importance[self._world.rank] / max(importance.values()))
        self.prepare()

    def compare_epochs(self, least: float) -> None:
        """Warns if this worker makes far more epochs than ``least``, the fewest of any worker."""
        if self.epochs is not None:
            self._messages.repeats_its_data(self.epochs, least, self._strategy.replicated or self._strategy.one_result)

    def keep_own_batches(self) -> None:
        """Notes that no worker can take over another's samples.

        So no worker is made to skip steps, which would leave out its data.
        """
        self._has_own_data = True
        self.table.own_batches = Row(self.table.slot)
        self.prepare()

    @property
    def divides_batches(self) -> bool:
        return self.table.own_batches is None

    def refuse_given_shares(self, reason: str) -> None:
        """Raises a UserError if shares were set by hand, for a loop that cannot keep them."""
        if self.table.shares and not self.divides_batches:
            replace(self.rules, obstacle=reason).given_shares(self._world)  # called only for the error that it raises

    def trains(self) -> bool:
        """Returns whether this worker trains in the next step. If not, the loop leaves out forward and backward only."""
        self.asks = True
        self._was_told_to_skip = not self._is_to_train
        return not self._was_told_to_skip

    @property
    def skips_unasked(self) -> bool:
        """Whether the driver must skip the next step itself, as the loop never calls :meth:`trains`. Only elastic runs can."""
        return not self.asks and not self._is_to_train

    @property
    def _is_to_train(self) -> bool:
        if not self._is_active:
            return True
        return self.step >= self.outrun_until and self.table.trains(self._world.rank, self.step + 1, self._strategy)

    def _weigh(self) -> None:
        """Sets :attr:`weight` and the ``gradient_weights`` of the next step, by the workers' samples."""
        strategy = self._strategy
        world = self._world
        self.weight = self.row.of(world.rank) / self.row.slot
        importance = self.table.importance
        is_even = self.row.is_even and not importance
        if is_even or not self._scales_gradients():
            if self.divides_batches or not is_even:
                strategy.context.gradient_weights = None
            return
        sizes = [self.row.of(worker) * importance.get(worker, 1) for worker in range(world.size)]
        rounds = rounds_of(strategy)
        group_size = rounds.group_size if rounds.gradient_lanes else world.size
        weights = gradient_weights(sizes, group_size, rounds.rank_order)
        strategy.context.gradient_weights = torch.tensor(weights, dtype=torch.float64, device="cpu")[world.positions]
        if any(sizes):
            self.weight = sizes[world.rank] * world.size / sum(sizes)

    def _scales_gradients(self) -> bool:
        """Returns whether the next step's gradients of unequal batches must be scaled before they are averaged."""
        return self._strategy.gradients_due and self._weighs_gradients

    # --- the driver's side -------------------------------------------------------------------------------------------

    def open_step(self, has_gradients: bool, skips: bool = False) -> bool:
        """Runs before the strategy's part of a step. Returns False if the step is skipped, whatever gradients there are."""
        self.has_skipped = skips or self._was_told_to_skip
        self._was_told_to_skip = False
        self.last_row = self.row
        self.last_weight = self.weight
        if has_gradients and not self.has_skipped:
            if not self._may_skip and not self._sets_pace and self.table.has_skips(self.step):
                raise UserError(f"pace={list(self.table.counts(self.step))} cannot be kept, because {self._why_not_this_loop}")
            rank = self._world.rank
            samples = self.row.of(rank)
            if not samples:  # the loop has trained, although the table lets it skip this step
                samples = self.table.usual(self.step).of(rank)
            self._strategy.context.step_timer.count(samples)
        return not self.has_skipped

    def prepare(self) -> None:
        """Looks up the next step's row, and gives the strategy this worker's work and gradient weight for that step."""
        if not self._is_active:
            return
        strategy = self._strategy
        table = self.table
        step = self.step + 1
        row = table.row(step, strategy)
        self.row = row.without_gaps() if self.rules.fills_gaps else row
        self._weigh()
        strategy.work = None  # all workers count equally
        if self._reports_work(step):
            usual = table.usual(step)
            work = [usual.of(rank) * table.rate(rank, step) * table.importance.get(rank, 1.0) for rank in self._own_workers]
            strategy.work = torch.tensor(work, dtype=torch.float64, device="cpu")
        # The strategy learns how many of the run's steps one step of each worker spans. All workers must give it the same counts
        # at the same tick.
        counts = table.counts(step if self._sets_pace else self.tick + 1)
        rounds_of(strategy).allow_for_skips([divide_up(max(counts), count) for count in counts])

    def _reports_work(self, step: int) -> bool:
        """Returns whether the strategy needs this worker's work in ``step``, to weigh its means."""
        return self.table.weighs(step)

    # --- measurements ------------------------------------------------------------------------------------------------

    @property
    def window(self) -> int:
        """The steps of a measurement window: a whole number of gaps between exchanges, and at least the strategy's delay.

        So the efforts of the previous window have as much time to arrive as deltas have.
        """
        cadence = rounds_of(self._strategy).cadence
        min_steps = max(SHORTEST_WINDOW, cadence.delay)
        return divide_up(min_steps, cadence.gap) * cadence.gap

    def _windows_in(self, steps: int) -> int:
        """Returns the number of windows that have ended within the run's first ``steps``."""
        return steps // self.window + sum(steps >= end for end in EARLY_WINDOWS)

    def ends_window(self, steps: int) -> bool:
        """Returns whether a window ends after the loop's first ``steps`` steps, or has ended since :meth:`take_effort`."""
        return self.measures and self._windows_in(self._earlier_steps + steps) != self._windows_in(self._last_window)

    def take_effort(self) -> Effort:
        """Ends a window, and returns this worker's measurement of it."""
        self._last_window = self.tick
        effort = self._strategy.context.step_timer.lap()
        return effort._replace(queued=0 if self._trusts_clock else effort.queued, may_skip=int(self._may_skip), most=self.most)

    @property
    def _may_skip(self) -> bool:
        return self.asks and not self.skip_obstacle

    def receive_efforts(self, efforts: Mapping[int, Effort]) -> None:
        """Takes one window's efforts of the workers that are present, and may change the table.

        All workers must call it with the same efforts, after the same step.
        """
        for worker, effort in efforts.items():
            self.totals[worker] = effort.plus(self.totals.get(worker, Effort()))
        if not trains_on(self._strategy) or self.keeps_pace:  # otherwise it trains on while rounds are late, and does not wait
            self._count_waiting(efforts)
        self._note_step_times(efforts)
        were_unable = self._cannot_skip
        self._cannot_skip = []
        for worker, effort in efforts.items():
            # A window in which a worker has not trained says nothing new about its loop.
            can_skip = bool(effort.may_skip) if effort.steps else worker not in were_unable
            if not can_skip:
                self._cannot_skip.append(worker)
        have_speeds_changed = self._evidence.receive_efforts(efforts)
        if have_speeds_changed:
            self.decide(self._evidence.speeds)

    def _note_step_times(self, efforts: Mapping[int, Effort]) -> None:
        microseconds = {worker: effort.busy / effort.steps for worker, effort in efforts.items() if effort.steps}
        rates = {worker: self.table.rate(worker, self.step) for worker in microseconds}
        if len(microseconds) == len(efforts):
            self.slowest_step_seconds = max((time * rates[worker] for worker, time in microseconds.items()), default=0) / 1e6
        without_skips = [time for worker, time in microseconds.items() if rates[worker] == 1]
        if without_skips:
            self.fastest_step_seconds = min(without_skips) / 1e6

    def _count_waiting(self, efforts: Mapping[int, Effort]) -> None:
        """Estimates how long this worker has waited for slower ones.

        It can get ahead by the strategy's delay before it must wait. ``slack`` is that delay in microseconds.
        """
        rank = self._world.rank
        own_busy = efforts.get(rank, Effort()).busy
        slowest_busy = max((effort.busy for worker, effort in efforts.items() if worker != rank), default=0)
        if own_busy and slowest_busy:
            slack = own_busy * rounds_of(self._strategy).cadence.delay // self.window
            ahead = self._ahead + slowest_busy - own_busy
            self._waited_for_slower += max(0, ahead - slack)
            self._ahead = max(-slack, min(ahead, slack))

    # --- decisions ---------------------------------------------------------------------------------------------------

    def decide(self, speeds: Mapping[int, Speed] | None) -> None:
        """Changes the table for the steps that the loop has not begun. ``speeds`` are None if workers are about equal."""
        first_step = max(self.step, self.steps_taken) + 1
        obstacle = self._why_shares_stay(first_step)
        if not self.divides_batches or self._evidence.has_one_size:  # batches have a fixed size, so only the pace can change
            if self.divides_batches:
                self.table.change_shares(first_step, {})  # no entries mean equal shares
            self._change_pace({worker: speed.cost * speed.work for worker, speed in (speeds or {}).items()})
        elif not obstacle:  # the shares change, and the pace makes up for what they cannot balance
            before = self.table.usual(first_step)
            self.table.change_shares(first_step, shares_for(speeds, before, self.rules) if speeds else {})
            now = self.table.usual(first_step)
            self._messages.shares_change(self.step, before, now, speeds)
            self._change_pace(times_to_skip_by(speeds, now, self.rules) if speeds else {})
        elif speeds:  # nothing can change, so the user learns why
            times = {worker: speed.cost * self.table.usual(self.step + 1).of(worker) for worker, speed in speeds.items()}
            self._messages.all_wait(self.step, times, "Its share stays", obstacle)
        self.prepare()

    def _why_shares_stay(self, first_step: int) -> str:
        """Returns why the shares cannot change from ``first_step`` on; empty if they can."""
        if self.rules.setting != "auto":
            return "training.shares is not auto"
        if first_step - self.step - 1 > MOST_AHEAD:
            return "the script takes several batches of run.shard() for a step: use training.gradient_accumulation"
        return self.rules.obstacle

    def _change_pace(self, times: Mapping[int, int]) -> None:
        """Lets slower workers skip steps.

        ``times`` are the nanoseconds of each worker's step; without any, all make every step.
        """
        if not self._sets_pace:
            return
        step = self.step
        cadence = rounds_of(self._strategy).cadence
        counts: dict[int, int] = {}
        if times:
            obstacle = self._why_pace_stays
            if obstacle:
                self._messages.all_wait(step, times, "It cannot make fewer steps", obstacle)
            else:
                counts = counts_for(times, cadence.reach, barrier=0 if cadence.delay else cadence.gap)
        known = self.table.counts(step + 1)
        size = max(self._world.size, len(known), *(worker + 1 for worker in counts))
        before = list(known) + [FULL] * (size - len(known))
        now = [counts.get(worker, FULL) for worker in range(size)]
        if now != before:
            self.table.change_pace(step + 1, now)
            workers = list(times) if times else range(size)
            for worker in workers:
                self._messages.count_changes(step, worker, before[worker], now[worker], times, self.rules.fills_gaps)

    @property
    def _why_pace_stays(self) -> str:
        """The reason why no worker can skip steps now; empty if they can. All workers agree on whether there is a reason."""
        reason = why_no_skipping(self._strategy)
        if reason:
            return reason
        if self._has_own_data:
            return "no other worker has its data; if these may count less, set training.pace by hand, such as [3, 1]"
        if rounds_of(self._strategy).cadence.reach < SHORTEST_REACH:
            return "the workers meet in almost every step: choose a longer period or delay"
        if self._cannot_skip:
            return self._why_not_this_loop
        others_take_over = self.rules.fills_gaps and bool(self.table.usual(self.step + 1).samples)  # only pooled slots move
        return "" if others_take_over or self._may_lose_samples else LOSES_SAMPLES

    @property
    def _why_not_this_loop(self) -> str:
        return self.skip_obstacle or f"the loop does not ask whether it should train: {ASK}"

    def _follow_the_rules(self) -> None:
        """Sets the shares from the next step on: as the user has given them, or by the speeds known so far."""
        if self.rules.setting != "auto":
            self.table.follow_shares(self.rules.given_shares(self._world), self.step + 1)
        elif self.divides_batches:
            self.decide(self._evidence.speeds)
        self.prepare()

    # --- records and checkpoints -------------------------------------------------------------------------------------

    def summary_entries(self) -> dict[str, Any]:
        """Returns the entries of the run's summary on speeds, pace and shares. Entries without data are left out."""
        table = self.table
        entries: dict[str, Any] = {}
        if self.totals:
            totals = sorted(self.totals.items())
            entries["worker_speeds"] = {worker: _speed_summary(total) for worker, total in totals if total.busy}
            entries["waiting_for_slower_seconds"] = min(self._waited_for_slower / 1e6, self._world.traffic.exposed_seconds)
        if table.pace:
            entries["pace"] = {step: list(counts) for step, counts in table.pace}
        if self.divides_batches and (entries or table.shares):
            entries["shares"] = {worker: table.usual(self.step).of(worker) for worker in self._world.members}
        return entries

    def state(self) -> dict[str, Any]:
        """Returns plain values that are equal on all workers, except for the time waited. The shares are saved separately."""
        return {
            "step": self.step,
            "workers": self._world.size,
            "record": rows(dict(self.table.pace)) if self._sets_pace else None,  # the pace, unless the user has set it
            "evidence": self._evidence.state(),
            "totals": rows(self.totals),
            "unable": list(self._cannot_skip),
            "waited": self._waited_for_slower,
        }

    def restore(self, saved: Mapping[str, Any] | None, of_this_run: bool = False) -> None:
        """Restores :meth:`state`, from a checkpoint or from another worker ``of_this_run``."""
        self._strategy.context.step_timer.reset()
        if saved is not None:
            self._restore_step(saved)
        if saved is not None and (of_this_run or self._has_the_workers_of(saved)):
            self.totals = {worker: Effort(*fields) for worker, fields in saved["totals"]}
            self._cannot_skip = list(saved["unable"])
            if not of_this_run:
                self._waited_for_slower = saved["waited"]
            # If the pace was set by hand and is "auto" now, speeds are measured anew: known ones would cause no decision.
            if saved["record"] is not None or not self._sets_pace:
                self._evidence.restore(saved["evidence"])
            if self._sets_pace:
                self.table.pace = _changes(saved["record"] or ())
                if self.table.has_skips(self.step + 1) and not (self.rules.fills_gaps or self._may_lose_samples):
                    self.table.change_pace(self.step + 1, [FULL] * self._world.size)
        self._last_window = self.tick
        self.prepare()

    def _restore_step(self, saved: Mapping[str, Any]) -> None:
        """Makes :attr:`step` the saved one, even if the resumed loop counts from 0 again."""
        self._earlier_steps = saved["step"] - self._counts.steps

    def _has_the_workers_of(self, saved: Mapping[str, Any]) -> bool:
        """Returns whether a saved state has this run's fixed workers.

        The state may be from an elastic run, which can have had more workers than it began with.
        """
        size = self._world.size
        return saved["workers"] == size and all(worker < size for worker, _ in saved["totals"])

    def restore_shares(self, shares: Sequence[Change], of_this_run: bool = False) -> None:
        """Goes on with the shares of a checkpoint, or of another worker of this run."""
        self.table.shares = _changes(shares)
        if of_this_run:
            self.prepare()
        else:
            self._resume_shares()

    def _resume_shares(self) -> None:
        """Sets the shares of the steps after a checkpoint."""
        self._follow_the_rules()


def _changes(stored: Sequence[Any]) -> list[Change]:
    return [(step, tuple(numbers)) for step, numbers in stored]


def _speed_summary(total: Effort) -> dict[str, float]:
    seconds = total.busy / 1e6
    return {"samples_per_second": total.work / seconds, "steps": total.steps, "work": total.work, "busy_seconds": seconds}
