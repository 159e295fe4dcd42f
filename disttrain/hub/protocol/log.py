"""A worker's entry point to the protocol: it takes part in round after round, and replays rounds that closed without it."""

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.waits import Cause
from disttrain.hub.protocol import cleanup, disk_space, guards, rules
from disttrain.hub.protocol.announcements import RoundAnnouncer
from disttrain.hub.protocol.cleanup import clean_up, forget_side_channel_exchange
from disttrain.hub.protocol.connection import POLLS_PER_SILENCE, Cancelled
from disttrain.hub.protocol.guards import Guard, Payload
from disttrain.hub.protocol.heartbeats import send_heartbeats
from disttrain.hub.protocol.messages import (
    INLINE_BYTES,
    AveragingRequest,
    CodecSpec,
    Contribution,
    Mean,
    Meeting,
    Progress,
    Record,
)
from disttrain.hub.protocol.peer_round import Needs, PeerRound
from disttrain.hub.protocol.round_keys import ClosingTerms, RoundKeys, StreamPools
from disttrain.hub.protocol.run_state import RunState, heartbeat_name_of
from disttrain.hub.protocol.worker_round import OutOfStep, WorkerRound
from disttrain.hub.store.base import Damaged

ROUNDS_TO_GAIN = 8
"""A worker that has replayed this many rounds without reducing its lag asks the others to wait for it."""
ROUNDS_AHEAD, BYTES_AHEAD = 8, 64 * 2**20
"""The limits of prefetching during a replay. Without it, every round would cost two round trips."""
STEPS_TO_PAUSE = 3
"""A worker that trains through late rounds posts a pause once it has been idle for the time of this many steps.

It must also have held up a round for a heartbeat interval.
"""
NEEDS_ALL_UPDATES = (
    "sites of a private run see only means, and this strategy or compressor needs the others' updates: use auto, thin_link, "
    "diloco or local_sgd, with one of disttrain's compressors other than power_sgd"
)


@dataclass(frozen=True)
class Outcome:
    """The contributors of a round, and their payloads in the same order. With a ``mean``, that is the only payload."""

    contributors: list[int]
    payloads: list[Payload]
    refusal: str = ""
    """Why a guard has left out this worker's payload, if one has."""
    has_long_delta: bool = False
    held_up_by: Cause | None = None
    mean: Mean | None = None
    has_changed_sender: bool = False


class Log:
    """One worker's position in a run's log, and its exchanges with the other workers.

    All workers must open the same rounds in the same order, with payloads of equal size. Otherwise ``OutOfStep`` is raised.

    Threads: the log has no lock of its own.

    - Jobs of the lane (`elastic_runs/worlds/round_lane.py`) open rounds by :meth:`send`, and close them in the same order by
      :meth:`receive`.
      One thread at a time may be in each of the two. ``on_record`` runs inside :meth:`receive`.
    - One more thread, usually the training loop's, may be in :meth:`exchange_on_side_channel`.
    - The training loop's thread writes and loads snapshots, through `snapshots.py`.
    - A background thread sends heartbeats, and posts this worker's pauses.

    Attributes:
        last: the record of the last round that this worker has been through.
        has_lost_track: whether it has missed payloads, so that only a snapshot can bring it back.
        has_strayed: whether that is because its anchor has drifted away. Its own model is then not to be trusted.
        last_sent: the last round for which it has begun an upload. It can never send another payload for that round.
        orders: the snapshots that this worker has yet to write. An order is the number of the record that asks for one.
        snapshots_taken: the orders that it has carried out, as long as somebody may load them.
        last_order: the order of the last snapshot that it has tried to load; None once it has been in a round again.
        state_bytes: about the size of a snapshot.
        total_steps: the length of the run, for ``disttrain status``; 0 if it is unknown.
        step_seconds: the usual time of a step, if this worker trains on while rounds are late.
        next_meeting: the earliest side-channel exchange to which it may still come.
        on_record: is called with every record that this worker goes through.
    """

    def __init__(self, run_state: RunState, worker: int) -> None:
        self.run_state, self.connection, self.worker = run_state, run_state.connection, worker
        self.last = rules.first_record(run_state.spec)
        self.has_lost_track = not self.is_founder
        self.has_strayed = False
        self.last_sent = 0
        self._last_opened = 0
        self._ahead: dict[int, WorkerRound] = {}
        self._routes = StreamPools(self.connection)
        self.orders: deque[int] = deque()
        self.snapshots_taken: tuple[int, ...] = ()
        self.last_order: int | None = None
        self._is_too_slow = False  # whether it catches up only because the others wait
        self.state_bytes = self.total_steps = 0
        self.step_seconds = 0.0
        self.next_meeting = Meeting()
        self.on_record: Callable[[Record], None] = lambda _: None
        self._progress_at = self.connection.clock.monotonic()
        self._ready_notice: float = -1  # the number of this worker's last "ready"; infinite while that is under way
        self._long_open = 0  # the last round in which every living worker has had the time to send heartbeats
        self._lags: deque[int] = deque(maxlen=ROUNDS_TO_GAIN)
        self._side_channel_records: deque[tuple[int, str]] = deque()  # (round, name) of each that this worker has written
        self._announcer = RoundAnnouncer(run_state, worker)
        self._space_check = disk_space.SpaceCheck(run_state, worker)
        run_state.is_far_behind = lambda: run_state.newest.number > self.last.number + 1
        run_state.answers_for = run_state.answers_for | {worker}
        run_state.worker = worker
        run_state.on_notice = self._stop_if_ended
        self._stop_if_ended()
        self.connection.spawn(self._send_heartbeats)

    @property
    def is_founder(self) -> bool:
        return self.worker < self.run_state.spec.founders

    @property
    def is_cut_off(self) -> bool:
        """Whether this worker gets no outcomes now, because it needs a snapshot or has given up its connection."""
        return self.has_lost_track or bool(self.connection.given_up)

    @property
    def lacks_workers(self) -> bool:
        """Whether training waits until more workers have the run's state."""
        run_state = self.run_state
        return run_state.spec.least > 1 and rules.are_too_few(run_state.spec, run_state.newest, run_state.notices)

    def note_progress(self) -> None:
        """Notes that this worker is not stuck, so that its heartbeats go on. Any thread may call this."""
        self._progress_at = self.connection.clock.monotonic()

    def _stop_if_ended(self) -> None:
        """Gives up the connection if a notice has ended this worker's part. Runs in the thread that has read the notice."""
        if self.run_state.is_abandoned:
            self.connection.give_up("the run's first host is lost, and its hub with it")
        if (ending := self.run_state.ended.get(self.worker)) and ending.text == rules.REPLACED:
            self.connection.give_up("another process has taken this site's place")
        if disk_space.has_halted(self.run_state):
            self.connection.give_up(f"the run has {disk_space.HALTED}")

    # --- rounds ------------------------------------------------------------------------------------------------------

    def exchange(
        self, step: int, payload: Payload, progress: Progress | None = None, guard: Guard | None = None
    ) -> Outcome | None:
        """Takes part in the next round, or replays it if it has closed. Returns None if this worker is cut off."""
        return self.receive(self.send(step, payload, progress), guard)

    def send(
        self,
        step: int,
        payload: Payload,
        progress: Progress | None = None,
        late: int = 0,
        guard: Guard | None = None,
        codec_spec: CodecSpec | None = None,
        needs: Needs | None = None,
    ) -> WorkerRound | None:
        """Opens the next round, without waiting. ``payload`` must stay as it is until the round has been received.

        With the ``guard`` and the ``codec_spec`` of a delta, a coordinator may close the round with a mean. ``late`` counts
        the steps that this worker has made while rounds were late. With ``needs``, only some payloads are downloaded; all
        workers must give it in the same rounds. Returns None if this worker is cut off.
        """
        number, newest = self._last_opened + 1, self.run_state.newest
        self._last_opened = number
        if newest.kept_from > number:
            self.has_lost_track = True
        if self.is_cut_off:
            return None
        own = self._contribution(step, payload, progress or Progress(), late)
        if len(payload) <= INLINE_BYTES:  # the record has them all
            needs = None
        if newest.number < number:
            self.last_sent = number
            own = own.model_copy(
                update={"order": self._averaging_request(len(payload), guard, codec_spec), "snapshots": self._wanted_snapshots()}
            )
            self._space_check.note_round(
                len(payload), codec_spec.mean_bytes if own.order and codec_spec else None, self.state_bytes
            )
            round_keys = RoundKeys.of_round(number, self._routes)
            if needs is not None:
                return PeerRound(self.run_state, round_keys, own, payload, self.note_progress, needs)
            return WorkerRound(self.run_state, round_keys, own, payload, self.note_progress, codec_spec)
        if needs is not None:  # nothing is fetched ahead, for it depends on this worker's state
            self._drop(self._ahead.pop(number, None))
            round_keys = RoundKeys.of_round(number, self._routes, is_closed=True)
            return PeerRound(self.run_state, round_keys, own, b"", self.note_progress, needs)
        round_bytes = len(payload) * len(newest.members) if newest.mean is None else newest.mean.size
        rounds = min(ROUNDS_AHEAD, BYTES_AHEAD // max(1, round_bytes))
        for later in range(number, min(number + rounds, newest.number) + 1):
            if later not in self._ahead:
                round_keys = RoundKeys.of_round(later, self._routes, is_closed=True)
                self._ahead[later] = WorkerRound(self.run_state, round_keys, own, b"", self.note_progress)
        round = self._ahead.pop(number)
        round.own = own
        return round

    def _wanted_snapshots(self) -> tuple[int, ...]:
        return tuple(order for order in self.snapshots_taken if self.is_wanted(order))

    def is_wanted(self, order: int) -> bool:
        """Returns whether somebody may still load the snapshot of an order. The first state serves until a round closes."""
        newest = self.run_state.newest
        return order in newest.loading.values() or order == newest.number == self.run_state.spec.start

    def note_snapshot(self, order: int) -> None:
        self.snapshots_taken = (*self._wanted_snapshots(), order)

    def _averaging_request(self, size: int, guard: Guard | None, codec_spec: CodecSpec | None) -> AveragingRequest | None:
        is_private = self.run_state.is_private
        if guard is None or codec_spec is None:
            if is_private and (guard or codec_spec or size > INLINE_BYTES):
                raise UserError(NEEDS_ALL_UPDATES)
            return AveragingRequest(recipe="", state_bytes=self.state_bytes, steps=self.total_steps) if is_private else None
        if size <= INLINE_BYTES and not is_private:
            return None
        if self.run_state.coordinator is None and not is_private:
            self._announcer.suggest_coordinator(size, codec_spec.mean_bytes)
            return None
        return AveragingRequest(
            recipe=codec_spec.digest,
            scale=guard.scale if math.isfinite(guard.scale) else None,
            leeway=guard.leeway,
            shows_norm=guard.norm_of is not None,
            state_bytes=self.state_bytes,
            steps=self.total_steps,
        )

    def receive(self, round: WorkerRound | None, guard: Guard | None = None) -> Outcome | None:
        """Waits for the outcome of the oldest open round; None if this worker is cut off. Deltas need a ``guard``."""
        previous, run_state = self.last, self.run_state
        number = previous.number + 1
        if round is None or self.is_cut_off:
            self._drop(round)
            return None
        assert round.round_keys.number == number

        def propose(parts: Sequence[Contribution], payloads: Mapping[int, Payload]) -> Record:
            verdict = guards.Verdict((), previous.usual) if guard is None else guards.judge(guard, previous, parts, payloads)
            spec, notices = run_state.spec, run_state.notices
            record = rules.next_record(spec, previous, notices, parts, self.worker, self.state_bytes, *verdict, round.late)
            if record.coordinator == round.given_up_on:
                record = record.model_copy(update={"coordinator": None})
            return record.model_copy(update={"steps": self.total_steps, "time": self.connection.clock.wall()})

        record, payloads = self._gather(round, ClosingTerms(previous, propose, run_state.spec.least))
        if record is None:
            self.has_lost_track |= round.is_forgotten
            return None
        if (record.number, record.previous) != (number, previous.digest):
            raise OutOfStep(
                f"record {number} does not follow the one that this worker has read: the store has lost or changed one"
            )
        run_state.note(record)
        if payloads is None:
            self.has_lost_track = True
            return None
        try:
            self._await_notices(record)
        except Cancelled:
            return None
        self._advance(previous, record)
        if (senior := rules.stray_from(previous, record, round.own)) is not None:
            logger.warning(
                f"step {record.step}: this site's model has drifted away from that of {run_state.label(senior)}, and is "
                "replaced by it; if that happens again, check the memory and the GPUs of both hosts"
            )
            self.has_lost_track = self.has_strayed = True
        has_long_delta = any(each.progress.is_long for each in record.contributions)
        held_up_by = Cause.CATCHING_UP if round.round_keys.is_closed else round.held_up_by
        if record.is_withheld:
            return Outcome([], [], record.refusal_of(self.worker), held_up_by=held_up_by)
        refusal, has_changed = record.refusal_of(self.worker), any(each.progress.has_changed for each in record.contributions)
        return Outcome(record.contributors, payloads, refusal, has_long_delta, held_up_by, record.mean, has_changed)

    def _await_notices(self, record: Record) -> None:
        """Waits for the notices that say who a record's workers are."""
        self.connection.wait_for(lambda: len(self.run_state.notices) >= record.notices)

    def exchange_on_side_channel(
        self, name: str, step: int, payload: Payload, needs_all: bool = False, may_miss: bool = False
    ) -> Outcome | None:
        """All-gathers data that does not enter the model, such as a validation loss. Workers that skip ``step`` may skip this.

        With ``needs_all``, it also waits for silent workers. With ``may_miss``, it returns None as soon as the store is found not
        to answer. In a private run, it always returns None.
        """
        if self.is_cut_off or self.run_state.is_private or (may_miss and not self.connection.is_in_touch):
            return None

        def propose(parts: Sequence[Contribution], _: Mapping[int, Payload]) -> Record:
            return Record(number=0, author=self.worker, contributions=tuple(sorted(parts, key=lambda each: each.worker)))

        round_keys = RoundKeys(f"aside/{name}/", f"agreed/{name}", StreamPools(self.connection))
        newest = self.run_state.newest
        terms = ClosingTerms(_with_the_paused(newest), propose, waits_for_silent=needs_all)
        if not needs_all:
            terms = replace(terms, has_moved_on=partial(self._is_beyond, step))
        own = self._contribution(step, payload, Progress())
        exchange = WorkerRound(self.run_state, round_keys, own, payload, self.note_progress)
        if may_miss:
            self.connection.spawn(exchange.end_in_an_outage)
        record, payloads = self._gather(exchange, terms)
        if record is not None and record.author == self.worker:
            self._side_channel_records.append((newest.number, name))
            for worker in () if needs_all else exchange.silent:
                self.connection.spawn(self._report_silence, worker)
            if len(payload) <= INLINE_BYTES:
                self.connection.spawn(self.connection.delete, round_keys.folder)
        return None if record is None or payloads is None else Outcome(record.contributors, payloads)

    def _report_silence(self, worker: int) -> None:
        """Posts that a worker is silent, so that later exchanges and the open round do not wait for it.

        While rounds close quickly, nobody sends heartbeats. So silence counts only if a round has been open for long.
        """
        newest = self.run_state.newest
        is_awaited = worker in rules.awaited(_with_the_paused(newest), self.run_state.notices, also_paused=True)
        if is_awaited and self._long_open == newest.number + 1:
            self.run_state.post("silent", worker)

    def _is_beyond(self, step: int, worker: int) -> bool:
        """Returns whether ``worker`` has passed the side-channel exchange at ``step``, and so will never come to it."""
        newest = self.run_state.newest
        round = newest.number + 1
        if newest.step > step or self._step_in(round, worker) > step:
            return True
        # A worker that trains on may have opened no round. Its last heartbeat then says where it is.
        heartbeats = self.run_state.count_heartbeats(round, worker) if self.connection.trains_on else 0
        heartbeat = self.connection.get(f"round/{round}/alive/{worker}/{heartbeats - 1}") if heartbeats else None
        return bool(heartbeat and Meeting.decode(heartbeat).follows(self.next_meeting))

    def _step_in(self, round: int, worker: int) -> int:
        """Returns the step at which a worker has come to a round; 0 if it has not."""
        try:
            head = self.connection.get(f"round/{round}/from/{worker}/head", may_be_damaged=True)
        except Damaged:
            return 0
        return 0 if head is None else Contribution.from_head(head)[0].step

    def _contribution(self, step: int, payload: Payload, progress: Progress, late: int = 0) -> Contribution:
        inline = bytes(payload) if len(payload) <= INLINE_BYTES else b""
        return Contribution(worker=self.worker, step=step, late=late, size=len(payload), inline=inline, progress=progress)

    def _gather(self, round: WorkerRound, terms: ClosingTerms) -> tuple[Record | None, list[Payload] | None]:
        try:
            record, payloads = round.run(terms)
        except Cancelled:
            return None, None
        self.note_progress()
        if self.worker not in record.contributors:
            self._delete_own_upload(round.round_keys)
        return record, payloads

    def _drop(self, round: WorkerRound | None) -> None:
        if round is not None:
            round.end()
            if round.round_keys.number < self.run_state.newest.kept_from:
                self._delete_own_upload(round.round_keys)

    def _delete_own_upload(self, round_keys: RoundKeys) -> None:
        """Deletes an upload that nobody needs, because the round's cleanup may be over."""
        if not round_keys.is_closed and not self.run_state.is_private:
            self.connection.spawn(self.connection.delete, f"{round_keys.folder}from/{self.worker}/")

    def _advance(self, previous: Record, record: Record) -> None:
        """Moves this worker past ``record``, and starts the cleanup if this worker wrote it."""
        self.last = record
        if self.worker in record.contributors or record.refusal_of(self.worker):
            self.last_order, self._is_too_slow = None, False
        if record.snapshot_by == self.worker:
            self.orders.append(record.number)
        if record.author == self.worker:
            self.connection.spawn(clean_up, self.run_state, previous, record)
        while self._side_channel_records and self._side_channel_records[0][0] < cleanup.past_of(record, 0):
            self.connection.spawn(forget_side_channel_exchange, self.connection, self._side_channel_records.popleft()[1])
        self._announcer.announce(previous, record)
        self.on_record(record)
        self._ask_to_be_awaited()

    def is_neighbour(self, worker: int) -> bool:
        """Returns whether ``worker`` writes to the same run folder as this one."""
        places = rules.places(self.run_state.spec, self.run_state.notices)
        return worker < len(places) and places[worker] == places[self.worker]

    # --- coming back -------------------------------------------------------------------------------------------------

    def go_on_after(self, record: Record) -> None:
        """Continues after the round of ``record``. This worker has not been through that round, but has the state after it."""
        self._await_notices(record)
        self.last = record
        self.has_lost_track = self.has_strayed = self._announcer.was_in = False
        self._last_opened = record.number
        while self._ahead:
            self._ahead.popitem()[1].end()
        self.orders.clear()
        self._lags.clear()
        self._ready_notice = -1
        self.note_progress()
        self._ask_to_be_awaited()

    def _ask_to_be_awaited(self) -> None:
        """Posts the notice "ready" once this worker has nearly caught up, or is too slow ever to do so."""
        newest = self.run_state.newest
        if self.worker in self.run_state.present or self._ready_notice >= newest.notices:
            self._lags.clear()
            return
        self._lags.append(newest.number - self.last.number)
        gains_nothing = len(self._lags) == ROUNDS_TO_GAIN and self._lags[-1] >= self._lags[0]
        self._is_too_slow |= gains_nothing
        if self._lags[-1] <= 1 or self._is_too_slow:
            self._ready_notice = float("inf")
            self.connection.spawn(self._post_ready)

    def ask_for_a_snapshot(self) -> int:
        """Posts the notice "load", and returns its number. Nobody waits for this worker from then on."""
        self._is_too_slow = False
        return self.run_state.post("load", self.worker)

    def make_rounds_wait(self) -> None:
        """Lets rounds wait for this worker while it loads a snapshot that has been taken, and replays what follows."""
        logger.info(
            f"{self.run_state.site_slots[self.worker].own_label} is too slow to catch up, so the others' rounds wait for it"
        )
        self._is_too_slow = True
        self.note_progress()
        self._post_ready()

    def _post_ready(self) -> None:
        self._ready_notice = self.run_state.post("ready", self.worker)

    def _send_heartbeats(self) -> None:
        """Shows life while a round is open for long, so that the others wait for a worker that is only slow."""
        while True:
            self._send_heartbeats_in(self.run_state.newest.number + 1)

    def _send_heartbeats_in(self, round: int) -> None:
        polls = 0

        def is_closed() -> bool:
            return self.run_state.newest.number >= round

        def after_each(sent: int) -> None:
            nonlocal polls
            if sent == POLLS_PER_SILENCE - 1:
                self._long_open = round
            if self._is_taken_for_silent(round):
                self._post_ready()
            polls = polls + 1 if self._may_pause(round) and self._holds_up(round) else 0
            if polls > 1:
                self.run_state.post("pause", self.worker)
                self._ready_notice = -1

        send_heartbeats(self.connection, f"round/{round}/", self.worker, is_closed, self._heartbeat, after_each)

    def _heartbeat(self) -> bytes | None:
        connection, is_coming = self.connection, self._is_too_slow or not self.has_lost_track
        if not is_coming or connection.clock.monotonic() - self._progress_at >= connection.timeouts.stuck:
            return None
        return self.next_meeting.encode() if connection.trains_on else b""

    def _is_taken_for_silent(self, round: int) -> bool:
        """Returns whether a side-channel exchange has given up on this worker, which can still come to the open round."""
        silent = rules.having_posted("silent", self.run_state.newest, self.run_state.notices)
        return self.worker in silent and round == self.run_state.newest.number + 1

    def _may_pause(self, round: int) -> bool:
        """A pause would put a slow worker further behind. And some rounds must not close with fewer than ``--min-workers``."""
        run_state, spec = self.run_state, self.run_state.spec
        needs_the_least = spec.least > 1 and (run_state.is_private or round == spec.start + 1)
        is_needed = needs_the_least and len(run_state.present) <= spec.least
        return self.connection.trains_on and not self._is_too_slow and not is_needed

    def _holds_up(self, round: int) -> bool:
        """Returns whether this worker's loop stands still, while another that has steps left has come to a round."""
        present, connection = self.run_state.present, self.connection
        if self._last_opened >= round or self.worker not in present or self.run_state.newest.is_near_the_end:
            return False
        if connection.clock.monotonic() - self._progress_at < STEPS_TO_PAUSE * self.step_seconds:
            return False
        if self.run_state.is_private:  # it cannot read the others' heads, but the coordinator's heartbeats show one
            acting = self.run_state.coordinator
            return acting is not None and self.run_state.count_heartbeats(round, heartbeat_name_of(acting)) > 0
        steps = (self._step_in(round, worker) for worker in present if worker != self.worker)
        return any(0 < step != self.total_steps for step in steps)


def _with_the_paused(record: Record) -> Record:
    """Returns a copy in which paused workers are members, for a side-channel exchange. They may have paused for just that."""
    return record.model_copy(update={"members": (*record.members, *record.paused)})
