"""Lets a worker of an elastic run train on while a round is late.

In a round, workers upload their updates to a hub, and get the mean some steps later. If a mean is late, the optimizer can go on,
but the strategy cannot. So a worker has two counters:

- Its steps are those of the optimizer.
- Its ticks are the calls of the strategy's ``after_step``, which starts rounds and applies their means. All workers go through
  the same ticks, and so through the same rounds. Only the step at which a worker makes a tick is its own.

Normally a tick follows each step. Here, tick 12 needs a mean that arrives two steps late::

    step          10  11  12  13  14  15
    tick          10  11   -   -  12  13
    backlog.late   0   0   1   2   2   2     (steps minus ticks)

The two lost ticks are not made up for, so that a link has no queue to work off after an outage. Three kinds of steps are unusual:

- A *stalled* step has no tick, as steps 12 and 13 above.
- A *skipped* step has no forward and backward pass. The balancer lets slow workers skip steps, so that they keep up.
- A *missed* step is skipped for another reason: the other workers have made it already, for example while this one was away.

The run ends at a tick that a record names. The last step is the furthest that any worker has made by then.
`attachment.py` calls :meth:`Ticks.after_step` inside the optimizer's step; `worker.py` and `member.py` call between steps.
"""

import math
import statistics
import sys
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import torch

from disttrain.core.log import logger
from disttrain.core.waits import Cause
from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.balance.speeds import SHORTEST_STEP
from disttrain.elastic_runs.driver.status import PiggybackedStatus
from disttrain.elastic_runs.worlds.elastic_world import hub_of
from disttrain.elastic_runs.worlds.round_lane import RoundJob
from disttrain.recording.timeline import TimelineFile
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import ToleratesLateRounds, rounds_of
from disttrain.worlds.world import CPU, World

MOST_STEPS_ALONE = 1000
"""A worker waits once this many steps, beyond its usual rounds, have not reached the run: `docs/contributors/late_rounds.md`."""
ROUNDS_IN_SIGHT = 4
"""The maximum number of missed rounds through whose steps a loop still iterates, without training.

So the loop evaluates and saves at its usual steps. If it is further behind, the driver jumps over the steps.
"""
LEAST_MARGIN_SECONDS = 1.0
"""The minimum of :meth:`Ticks._generous_round_seconds`."""
POLL_SECONDS = 0.05
"""A waiting worker checks this often whether it should still wait."""
TIMED_STEPS = 5
"""A worker's step time is the median of this many recent steps."""


class _WaitLimit(NamedTuple):
    """How long a worker waits for a round, counted from the round's start."""

    seconds: float
    cause: Cause | None = None
    """The reason that the run's summary gives for this wait; None if there is no special one."""


class Ticks:
    """Decides when the strategy makes its next tick, and how long this worker waits for a round before it trains on.

    A tick may move the parameters, so the caller must be in a context that allows that. The loop's thread calls all methods; the
    rounds run in the background. Every process of a sharded worker makes the ticks. Only its first process, the leader, reads the
    clock and the log: ``_from_leader(f)`` calls ``f`` there, and returns the result in all processes, so all must reach it.
    ``tick`` calls the strategy's ``after_step``.

    Attributes:
        planned_end: the last step, unless the workers agree on an earlier one.
        jumps: whether the driver misses the next step by itself, without an iteration of the loop.
        timeline: the file that records the ticks, if there is one.
    """

    def __init__(
        self, strategy: Strategy, balancer: Balancer, status: PiggybackedStatus, world: World, tick: Callable[[], None]
    ) -> None:
        assert isinstance(strategy, ToleratesLateRounds)
        assert strategy.backlog is not None
        self._strategy = strategy
        self._backlog = strategy.backlog
        self._balancer = balancer
        self._make_a_tick = tick
        self._status = status
        self._from_leader = world.shard_group.from_leader
        self._is_leader = world.shard_group.is_leader
        self._traffic = world.traffic
        self._rounds = world.lane("deltas")
        hub = hub_of(world)
        if hub is not None:  # only in the leader
            assert hub.rounds is not None
            self._log = hub.log
            self._lane = hub.rounds
            self._log.connection.trains_on = True
        self.planned_end = strategy.context.total_steps or sys.maxsize
        self.timeline: TimelineFile | None = None
        self._stalled_steps = 0  # the steps since the last tick
        self._missed_steps = 0  # the steps missed in a row
        self.jumps = False
        self._has_warned_of_the_limit = False
        self._busy_microseconds: int | None = None  # the step timer's reading after the last step
        self._step_microseconds: deque[int] = deque(maxlen=TIMED_STEPS)
        self._fastest_ends_at = 0.0  # when the fastest worker is expected to end the present step

    def _now(self) -> float:
        return self._log.connection.clock.monotonic()

    @property
    def is_stalled(self) -> bool:
        """Whether the last step had no tick."""
        return self._stalled_steps > 0

    # --- ticks -------------------------------------------------------------------------------------------------------

    def after_step(self) -> None:
        """Counts a step, and makes a tick unless it needs a mean that is late."""
        if self._is_leader:
            self._time_step()
            self._track_the_fastest_worker()
        self._strategy.count_step(is_missed=self._balancer.has_missed)
        self._backlog.late += 1  # a tick takes this back
        has_ticked = self._try_to_tick()
        if not has_ticked:
            self._stalled_steps += 1

    @property
    def has_overdue_ticks(self) -> bool:
        """Whether ticks are to be made without steps: their rounds have closed already, or no step is left."""
        return self._backlog.late > 0 and self._from_leader(lambda: self._is_replaying or self._is_at_the_end)

    def make_overdue_ticks(self) -> None:
        """Makes ticks without steps. Call it only after the loop has ended a step.

        It may wait for the end of the run. Earlier in a step that could hang, because others may be waiting to validate with this
        worker.
        """
        while self.has_overdue_ticks:
            has_ticked = self._try_to_tick(may_await_the_end=True)
            if not has_ticked:
                break

    def _try_to_tick(self, may_await_the_end: bool = False) -> bool:
        """Makes the next tick if it is due. Returns whether it has."""
        tick = self._balancer.tick + 1
        awaits_the_end = may_await_the_end and self._is_at_the_end
        if not self._from_leader(lambda: self._is_due(tick, awaits_the_end)):
            return False
        self._backlog.late -= 1
        self._stalled_steps = 0
        self._make_a_tick()
        self._write_to_timeline(tick)
        self._status.receive_due_rounds()
        self._balancer.prepare()
        return True

    def _is_due(self, tick: int, awaits_the_end: bool) -> bool:
        """Returns whether the means of a tick have arrived. It waits for them if that is worth it."""
        if tick > self._last_tick or self.owes_a_snapshot:
            return False
        needed_round = self._lane.last_needed(tick, self._strategy.flights_due)
        has_arrived = self._wait_for(needed_round, awaits_the_end)
        if not has_arrived or self._log.is_cut_off:
            return False
        # After lost ticks, the steps run out before the ticks do. This worker then asks the others to end the run.
        if self._is_at_the_end and tick < self.planned_end and not self._status.wish:
            has_all_steps = self.planned_end == self._strategy.context.total_steps
            self._status.wish = "finish" if has_all_steps else "stop"
        return True

    def _write_to_timeline(self, tick: int) -> None:
        if self.timeline is not None:
            self.timeline.note_tick(tick, self._backlog.late, self._strategy.work, self._strategy.shared.get("timetable"))

    @property
    def _is_replaying(self) -> bool:
        """Whether the others have closed rounds beyond this worker's tick, so that it only has to download their results."""
        return self._log.run_state.newest.tick > self._balancer.tick

    # --- keeping up with the other workers ---------------------------------------------------------------------------

    def _time_step(self) -> None:
        """Updates the estimate of this worker's time for a step, without waiting."""
        busy, _waited = self._strategy.context.step_timer.read()
        if self._busy_microseconds is not None and not self._balancer.has_skipped:
            self._step_microseconds.append(busy - self._busy_microseconds)
            self._log.step_seconds = statistics.median_low(self._step_microseconds) / 1e6
        self._busy_microseconds = busy

    def _track_the_fastest_worker(self) -> None:
        """Estimates when the fastest worker ends this step.

        Skipped steps cost no time. Without this estimate, a slow worker would race through them, and make the fastest miss its
        own steps. The bounds keep a pause, or a measurement that is out of date, from counting for long.
        """
        now = self._now()
        step_seconds = self._balancer.fastest_step_seconds
        earliest = now - self._log.step_seconds
        latest = now + self._generous_round_seconds(step_seconds)
        self._fastest_ends_at = min(max(self._fastest_ends_at + step_seconds, earliest), latest)

    def follow_the_runs_step(self) -> None:
        """Lets this worker miss the steps that the others have made, except their newest: they may wait there to validate."""
        self._balancer.outrun_until = self._from_leader(self._plan_missed_steps)

    def _plan_missed_steps(self) -> int:
        """Returns the step up to which this worker misses all steps, and sets :attr:`jumps`."""
        newest_record = self._log.run_state.newest
        agreed_end = self._status.last_step
        made_by_others = max(newest_record.tick, newest_record.step - 1, agreed_end or 0)
        steps_behind = made_by_others - self._balancer.step
        if steps_behind <= 0:
            self.jumps = False
            self._missed_steps = 0
            return made_by_others
        # Only a loop that asks `trains()` can iterate over a step without training in it.
        may_iterate = self._balancer.asks and agreed_end in (None, self.planned_end)
        if not may_iterate or self._missed_steps + steps_behind > ROUNDS_IN_SIGHT * self._strategy.period:
            self.jumps = True  # until this worker has caught up
        self._missed_steps += 1
        return made_by_others

    # --- waiting for a round -----------------------------------------------------------------------------------------

    def _wait_for(self, round: RoundJob | None, awaits_the_end: bool = False) -> bool:
        """Waits for ``round`` as long as :meth:`_wait_limit` allows. Returns whether it has run; True if there is none."""
        while round is not None and not round.has_run:
            limit = self._wait_limit(round, awaits_the_end)
            seconds_left = round.started_at + limit.seconds - self._now()
            if seconds_left <= 0:
                return False
            with self._traffic.because_of(limit.cause):
                round.wait(min(seconds_left, POLL_SECONDS))
        return True

    def _wait_limit(self, round: RoundJob, awaits_the_end: bool) -> _WaitLimit:
        silence_timeout = self._log.connection.timeouts.silence
        if self._log.lacks_workers:  # fewer than --min-workers
            return _WaitLimit(math.inf, Cause.TOO_FEW)
        if self._is_at_the_end:  # see make_overdue_ticks()
            return _WaitLimit(math.inf if awaits_the_end else 0.0, Cause.END)
        if self._is_replaying and self._now() < round.started_at + silence_timeout:
            return _WaitLimit(silence_timeout, Cause.CATCHING_UP)
        if self._is_alone_too_long():
            return _WaitLimit(math.inf, Cause.LIMIT)
        if self._balancer.has_missed:  # this worker is behind already
            return _WaitLimit(0.0)
        seconds = self._time_given_to(round)
        if self._balancer.has_skipped:  # see _track_the_fastest_worker()
            seconds = max(seconds, self._fastest_ends_at - round.started_at)
        return _WaitLimit(seconds)

    def _time_given_to(self, round: RoundJob) -> float:
        """Returns the seconds after a round's start from which this worker trains on without it."""
        timeouts = self._log.connection.timeouts
        if self._balancer.keeps_pace or self._lane.is_private:
            # No worker is to miss steps, so this one trains on no faster than the slowest.
            slowest = self._balancer.slowest_step_seconds
            if not slowest:  # not measured yet
                return timeouts.silence
            return self._generous_round_seconds(slowest) + self._stalled_steps * slowest
        delay_ticks = round.due_tick - round.tick
        seconds = delay_ticks * self._strategy.given_step_seconds  # 0, unless the user has set strategy.step_time
        step_nanoseconds = 1e9 * self._log.step_seconds
        if step_nanoseconds < SHORTEST_STEP:  # any hiccup of the network would stall hundreds of such steps
            return max(timeouts.heartbeat, seconds)
        return seconds

    def _generous_round_seconds(self, step_seconds: float) -> float:
        """Returns twice the time of the steps between two rounds and of a mean's delay. A round on time needs less."""
        cadence = rounds_of(self._strategy).cadence
        return max(LEAST_MARGIN_SECONDS, 2 * (cadence.gap + cadence.delay) * step_seconds)

    def _is_alone_too_long(self) -> bool:
        """Returns whether this worker is beyond :data:`MOST_STEPS_ALONE`. It warns each time that begins."""
        alone = self._backlog.longest()
        is_too_long = alone >= MOST_STEPS_ALONE + 2 * self._strategy.period
        if is_too_long and not self._has_warned_of_the_limit:
            logger.warning(f"step {self._balancer.step}: {alone:,} steps of this site have not reached the run, and more would "
                           "hardly help its model: it waits until rounds close again")  # fmt: skip
        self._has_warned_of_the_limit = is_too_long
        return is_too_long

    # --- saving ------------------------------------------------------------------------------------------------------

    def await_rounds_on_time(self) -> None:
        """Waits for the open rounds unless they are late.

        Call it before a checkpoint, which treats a late round's delta as unsent.
        """
        if not self._is_leader or self.is_stalled:
            return
        round = self._lane.last_open
        if round is None:
            return
        step_seconds = max(self._log.step_seconds, self._strategy.given_step_seconds)
        deadline = round.started_at + self._generous_round_seconds(step_seconds)
        with self._traffic.because_of(Cause.CHECKPOINT):
            round.wait(max(0.0, deadline - self._now()))

    @property
    def owes_a_snapshot(self) -> bool:
        """Whether a record has asked this worker for a snapshot.

        Ticks then pause until nothing is in flight, so that it can be written without waiting.
        """
        return bool(self._log.orders) and self._log.last.stop_at is None and not self._is_at_the_end

    def may_write_a_snapshot(self) -> bool:
        if not self.owes_a_snapshot:
            return False
        has_arrived = self._wait_for(self._lane.last_open)
        return has_arrived and self.owes_a_snapshot  # a record that has come meanwhile may have changed that

    # --- the end -----------------------------------------------------------------------------------------------------

    @property
    def _is_at_the_end(self) -> bool:
        """Whether this worker has made its last step. Ticks may still be left."""
        return self._balancer.step >= self.planned_end

    @property
    def _last_tick(self) -> int:
        return min(self.planned_end, self._log.last.stop_at or self.planned_end)

    def agree_on_the_last_step(self) -> None:
        """Agrees with the other workers on the run's last step. It does nothing before the last tick.

        Unless some worker is known to have made all steps, it makes one more round, whose record has the furthest step.
        """
        tick = self._balancer.tick
        if self._from_leader(lambda: tick < self._last_tick or self._status.last_step is not None):
            return
        with self._traffic.because_of(Cause.END):
            if self._from_leader(lambda: self._furthest_step(tick) < self.planned_end):
                self._rounds.gather(torch.zeros(1, 1, dtype=torch.uint8, device=CPU))  # only its record matters
        self._write_to_timeline(tick + 1)  # the timeline needs this worker's weight in the final exchanges
        if self._is_leader and not self._log.is_cut_off:
            last = min(self._furthest_step(tick), self.planned_end)
            self._status.end_at(last, is_early=last < self.planned_end)

    def _furthest_step(self, tick: int) -> int:
        """Waits for the rounds up to ``tick``, and returns the furthest step that any worker has reported."""
        self._lane.wait_for_rounds(tick)
        return max(tick, self._log.last.step)
