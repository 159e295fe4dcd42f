"""A worker's connection to an elastic run: it joins and leaves, downloads and uploads snapshots, and records the rounds.

A *snapshot* is the run's state, which one worker uploads so that a newcomer, or a worker that has fallen behind, can go on from
it. Only the leader of a sharded worker has this connection, and nothing here changes the model: see `worker.py`.

``log`` is this worker's position in the run's log. A worker that has missed payloads has *lost track*, and needs a snapshot. It
has *strayed* if the cause is that its anchor drifted. A connection that is given up has ended for good. A worker is *cut off* if
it has lost track or given up.
"""

import math
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal

from rich.filesize import decimal
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.waits import Cause
from disttrain.driver.optimizers.learning_rates import WARM_UP_STEPS
from disttrain.elastic_runs.driver.attachment import ElasticAttachment
from disttrain.elastic_runs.driver.bucket_bill import BucketBill
from disttrain.elastic_runs.driver.lineage import CommonRound, Lineage
from disttrain.elastic_runs.driver.recovery import Recovery
from disttrain.elastic_runs.worlds.elastic_world import LEFT, ElasticWorld
from disttrain.elastic_runs.worlds.gathering_world import Participant
from disttrain.hub.protocol import rules, snapshots
from disttrain.hub.protocol.connection import Cancelled
from disttrain.hub.protocol.entering import TOO_LATE
from disttrain.hub.protocol.messages import Progress, Record, Validation
from disttrain.recording.rounds import RoundsFile
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.timeline import Head, Jump, Step, TimelineFile
from disttrain.strategies.roles import rounds_of, steps_late
from disttrain.worlds.packing import unpack
from disttrain.worlds.world import CPU

SILENCES_TO_AGREE = 2
"""The time for agreeing on a step at which all stop, in units of ``Timeouts.silence``, which is 10 seconds by default.

Batch systems kill a process 30 seconds after they have asked it to stop.
"""


class TooLate(UserError):
    """The run has ended before this worker could join it."""


class SiteDiverged(RuntimeError):
    """The guards have left out this site's deltas again and again, so it has left the run. It holds the last common model."""


class ElasticMember(Participant):
    """The worker that ``attached`` trains, as a member of the run in ``world``.

    Threads, of which only :meth:`leave` takes a lock:

    - The lane's jobs call :meth:`note_record` and :meth:`retract_progress`, and read :attr:`is_leaving`.
    - :meth:`watch_stop_requests` starts a thread that polls for a stop request. That thread reads :attr:`is_leaving`, sets
      ``status.wish``, and may call :meth:`leave`.
    - The loop's thread calls everything else, directly or through the world, and :meth:`leave` too.
    """

    def __init__(self, attached: ElasticAttachment, world: ElasticWorld, recovery: Recovery) -> None:
        self.attached, self.world, self.log = attached, world, world.log
        self.status = attached.status
        self.recovery = recovery
        self.lineage = attached.lineage = Lineage(self.log)  # the last common round in this worker's state
        self.site_validations: dict[int, Validation] = {}  # each site's latest validation
        self._strategy = attached.strategy
        self._bill = BucketBill(attached.strategy, world)  # reports the daily use of a bucket
        self._rounds_file: RoundsFile | None = None
        self._steps_since_order = 0  # since a record has ordered a snapshot from this worker
        self._has_left, self._leaving = threading.Event(), threading.RLock()
        self._stop_requested: Callable[[], bool] = lambda: False
        self._stops_all = False
        self._timeline: TimelineFile | None = None
        self.ticks = attached.ticks  # None unless the strategy trains on while a round is late
        world.participant = self

    # --- the Participant that the world calls ------------------------------------------------------------------------

    @property
    def step(self) -> int:
        return self.attached.counts.steps

    @property
    def tick(self) -> int:
        return self.attached.balancer.tick

    @property
    def meeting_step(self) -> int:
        """The step for meetings: see `../worlds/elastic_world.py`.

        The step is capped, because a worker left out of the last rounds may be past the end.
        """
        return min(self.step, self.status.last_step or self.step)

    @property
    def may_miss_meetings(self) -> bool:
        return self.ticks is not None and self.status.last_step is None

    @property
    def anchor(self) -> Tensor | None:
        return self.attached.anchor

    def sample_of_the_anchor(self) -> Tensor | None:
        return self.attached.sample_of_the_anchor()

    @property
    def is_leaving(self) -> bool:
        return self._stop_requested() and not self._stops_all

    def take_progress(self) -> Progress:
        return self.status.take_progress(self.tick)

    def retract_progress(self, progress: Progress) -> None:
        """Keeps ``progress`` for the next round, because its own round has closed without this worker."""
        self.status.retract_progress(progress)

    def note_record(self, record: Record) -> None:
        self.status.note_record(record)
        self._bill.note_record(record)
        if self._rounds_file is not None and self.world.leads:  # one worker on each host writes the files
            self._rounds_file.note(record, self.log.run_state.site_slots)
        for each in record.contributions:
            if each.progress.validation is not None and each.progress.validation.samples:
                self.site_validations[self.world.site_of(each.worker)] = each.progress.validation
        if epochs := [each.progress.epochs for each in record.contributions if each.progress.epochs]:
            self.attached.balancer.compare_epochs(min(epochs))

    def fail(self, reason: str) -> None:
        self.leave("gone", reason)

    def write_rounds_to(self, folder: RunFolder) -> None:
        self._rounds_file = RoundsFile(folder)

    def write_timeline_to(self, folder: RunFolder) -> None:
        """Records this worker's steps and ticks in ``folder``, so that a simulation can repeat the run."""
        if self.ticks is not None:
            head = Head(worker=self.log.worker, site=self.world.rank, founders=self.world.size, run=self.log.run_state.spec.place)
            self._timeline = self.ticks.timeline = TimelineFile(folder.timelines, head)

    # --- the start ---------------------------------------------------------------------------------------------------

    def enter(self, origin: str, state_bytes: int) -> Literal["begins", "offers", "replays", "loads"]:
        """Compares ``origin``, the hash of this worker's weights, with the run's. Returns how this worker gets the run's state.

        - "begins": it has the state already.
        - "offers": it has the state, and uploads it for the newcomers that the run awaits.
        - "replays": it replays all rounds so far, because it has the first weights, and that is cheaper than a snapshot.
        - "loads": it downloads a snapshot, of about ``state_bytes``.
        """
        log, run_state = self.log, self.log.run_state
        log.total_steps, log.state_bytes = self._strategy.context.total_steps or 0, state_bytes
        starts = self.world.exchange_metadata({"origin": origin, "common": list(self.lineage.start or (self.tick, self.step))})
        has_founder_metadata = log.is_founder or len(starts) > 1
        if has_founder_metadata:
            self.lineage.begin(CommonRound(*starts[0]["common"]))
        if log.is_founder:
            if self.step and self._timeline is not None:
                self._timeline.end_with("it was resumed from a checkpoint")
            return "offers" if log.worker == 0 and snapshots.awaits_newcomers(log) else "begins"
        if run_state.is_over:
            raise TooLate(TOO_LATE)
        newest, has_origin = run_state.newest, has_founder_metadata and starts[0]["origin"] == origin
        has_company = bool(run_state.present) or not newest.number  # before the first round, no worker has a later state
        if not (has_origin and newest.kept_from == 1 and newest.number * newest.replay_bytes < state_bytes and has_company):
            return "loads"
        log.go_on_after(rules.first_record(run_state.spec))
        logger.info(f"{self.world.own_label} has the run's first weights, and needs no snapshot")
        return "replays" if newest.number else "begins"

    def check_that_it_has_joined(self) -> None:
        if reason := self.log.connection.given_up:
            raise TooLate(TOO_LATE) if self.log.run_state.is_over else UserError(f"this worker could not join: {reason}")

    def offer_the_first_state(self, data: bytes) -> None:
        snapshots.offer_first_state(self.log, data)

    def begin(self) -> None:
        self._bill.begin()
        self.log.note_progress()

    # --- between steps -----------------------------------------------------------------------------------------------

    def close_the_step(self) -> None:
        """Records the step in the timeline, and notes that this worker joins no more meetings inside it.

        The caller then sees to :meth:`snapshot_duty`, and calls :meth:`end_step` last.
        """
        self._note_step()
        self.world.pass_meetings()

    def snapshot_duty(self) -> Literal["load", "write"] | None:
        """Returns whether this worker must load a snapshot now, write one that a record has ordered, or neither."""
        if self.log.has_lost_track and not self.log.connection.given_up:
            return "load"
        return "write" if self.log.orders and not self.log.is_cut_off and self._is_time_for_a_snapshot() else None

    def end_step(self) -> None:
        self._bill.end_step(self.step)
        self.world.end_step()

    @property
    def is_behind(self) -> bool:
        """Whether the driver must leave out the next step by itself.

        Either the run is beyond that step, or the balancer skips it and the loop never calls ``trains()`` to find that out.
        """
        is_behind = self.log.run_state.newest.step > self.step if self.ticks is None else self.ticks.jumps
        return (is_behind or self.attached.balancer.skips_unasked) and not self.log.connection.given_up

    def _note_step(self) -> None:
        if (timeline := self._timeline) is None:
            return
        attached, balancer = self.attached, self.attached.balancer
        if self._strategy.context.validity.non_finite or self._strategy.context.validity.refusal or self.log.has_strayed:
            timeline.end_with("its gradients or updates were not all sound")
        if attached.site_buffers is not None and attached.site_buffers.have_changed:
            timeline.end_with("its model has buffers that training changes, and the sites have merged them")
        entry = Step(
            does="misses" if balancer.has_missed else "skips" if balancer.has_skipped else "trains",
            samples=dict(balancer.last_row.samples),
            lacks_founders=self.world.lacks_founders,
            warm_up=attached.fresh_steps / WARM_UP_STEPS,
        )
        timeline.note_step(self.step, entry)

    # --- snapshots ---------------------------------------------------------------------------------------------------

    def wait_for_its_rounds(self) -> None:
        if self.world.rounds is not None:
            self.world.rounds.wait_for_rounds(self.tick)

    def _is_time_for_a_snapshot(self) -> bool:
        """Returns whether to write an ordered snapshot now. Call it once in a step, because it counts the steps.

        A step without an exchange in flight is better: otherwise the worker must wait for the result, and send it along.
        """
        if self.ticks is not None:
            return self.ticks.may_write_a_snapshot()
        self._steps_since_order += 1
        most_steps = rounds_of(self._strategy).cadence.gap  # fragments may always be in flight
        is_good = self.world.rounds is None or self.world.rounds.is_idle or self._steps_since_order >= most_steps
        return is_good and self.step != self._strategy.context.total_steps

    def write_snapshot(self, data: bytes) -> None:
        self._steps_since_order = 0
        if not self.log.is_cut_off:
            snapshots.write(self.log, data)

    def load_snapshot(self) -> dict[str, Any] | None:
        """Returns a snapshot, with its size as ``bytes``; None if this worker is cut off."""
        traffic = self.world.traffic
        logger.info(f"{self.world.own_label} asks the others for the state of the run")
        try:
            with traffic.because_of(Cause.CATCHING_UP), traffic.waiting(CPU, "snapshot"):
                data = snapshots.load(self.log)
        except snapshots.NobodyLeft as error:
            self.log.connection.give_up(str(error))
            return None
        except Cancelled:
            return None
        self.world.note_members(self.log.last)
        return dict(unpack(bytes(data)), bytes=len(data))

    def note_the_load(self, from_tick: int, from_step: int, size: int) -> None:
        if self._timeline is not None and self.step:
            self._timeline.note_jump(Jump(from_tick=from_tick, from_step=from_step, to_tick=self.tick, to_step=self.step))
        logger.info(f"step {self.step}: {self.world.own_label} has loaded the state of the run ({decimal(size)})")

    # --- the end -----------------------------------------------------------------------------------------------------

    def watch_stop_requests(self, is_asked: Callable[[], bool], stops_all: bool) -> None:
        """Starts a thread that polls ``is_asked`` for a stop request, so that a request also ends this worker's waiting.

        With ``stops_all``, a request stops the whole run. Otherwise this worker leaves, and the others go on.
        """
        self._stop_requested, self._stops_all = is_asked, stops_all and not self.world.is_private
        self.log.connection.spawn(self._watch)

    def _watch(self) -> None:
        """Runs in its own thread until this worker has left.

        It halts the run if the workers do not agree on a last step in time.
        """
        run_state, connection = self.log.run_state, self.log.connection
        deadline = math.inf
        while not self._has_left.wait(0.05) and not connection.given_up:
            if any(notice.kind == "halt" for notice in run_state.notices):
                connection.give_up("the run was stopped on its first host")
            elif self.is_leaving:
                self.leave("gone", LEFT)
            elif self._stop_requested():
                self.status.wish = self.status.wish or "stop"
                deadline = min(deadline, connection.clock.monotonic() + SILENCES_TO_AGREE * connection.timeouts.silence)
                if connection.clock.monotonic() > deadline and not self.status.stop:
                    self.leave("halt")

    @property
    def cut_off(self) -> str:
        """The reason why this worker cannot end with the others; empty if it can."""
        missed = "it has missed the last rounds" if self.log.has_lost_track else ""
        return self.recovery.failure or self.log.connection.given_up or missed

    @property
    def is_trusted(self) -> bool:
        """Whether the final model may take this site's buffers, such as batch norm statistics. Not after unsound updates."""
        return not self.recovery.count and self._strategy.context.validity.refusal is None

    def summary_entries(self, completed: bool) -> dict[str, Any]:
        """Returns the summary's entries on the sites, and on why this site has ended apart from the others, if it has."""
        run_state, site_slots = self.log.run_state, self.world.site_slots
        lost = {site: f"on {site_slots[site].host}, {reason}" for site, reason in self.world.lost.items()}
        cut_off = {"reason": self.cut_off, "others_may_go_on": not (run_state.is_abandoned or run_state.is_over)}
        return {
            "sites": {site: site_slot.name for site, site_slot in site_slots.items() if site_slot.name},
            "lost_workers": lost,
            "cut_off": None if completed or not self.cut_off else cut_off,
            "recoveries": self.recovery.count,
            "waits": dict(self.world.traffic.causes),
            "late_steps": steps_late(self._strategy),
            **({"discarded_steps": steps} if (steps := self.log.last.discarded.steps) else {}),
        }

    def leave_after_last_step(self, is_done: bool) -> None:
        """Leaves after the last step. Unless that was the end for all, the others go on."""
        if is_done and not self.log.is_cut_off:
            self.leave("done")
        else:
            self.leave("gone", LEFT)
        self.log.run_state.close()

    def leave_as_unsound(self) -> None:
        self.fail(rules.UNSOUND)

    def leave(self, kind: Literal["gone", "done", "halt"], reason: str = "") -> None:
        """Posts a notice for the other workers, and gives up the connection. Later calls only wait for that."""
        with self._leaving:
            if self._has_left.is_set():
                return
            self._has_left.set()
            self.log.run_state.post_briefly(kind, self.log.worker, reason)
            self.log.connection.give_up("this worker was asked to stop" if self._stop_requested() else "this worker has left")


def wait_for_the_summary(world: ElasticWorld) -> None:
    """Waits until this host's leading worker has written the summary. If it dies, another worker leads, perhaps the caller."""
    log = world.log
    with suppress(Cancelled):
        log.connection.wait_for(lambda: world.leads or world.leader_has_ended, log.connection.timeouts.stuck)
