"""The payloads of a round while they arrive, and who is still worth waiting for. Sites and coordinators close rounds by it.

A round waits for every member that shows life. Among many, somebody is always late. So there it has a deadline, which begins once
a quorum has arrived. Whoever misses it stays a member, and the next round of that fragment waits for its work.

A round that lacks the least number of workers also waits for those that are catching up, unless they need it to close.
"""

from collections.abc import Callable, Sequence
from functools import partial

from disttrain.core.log import logger
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import POLLS_PER_SILENCE
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import INLINE_BYTES, Contribution, Record
from disttrain.hub.protocol.pieces import Transfer
from disttrain.hub.protocol.polling import PollSchedule
from disttrain.hub.protocol.round_keys import RoundKeys, Terms
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.base import Damaged
from disttrain.hub.waits import Cause

LOOKS_BEFORE_TELLING = 2
"""A single look may fall between two beats of a worker that is only slow."""
GRACE, LEAST_GRACE = 0.5, 0.4
"""The deadline comes after this share of the time that the quorum has taken, and at least after this share of a beat."""

Signs = tuple[int, int, int, int]
"""What changes while a member lives, or while this process cannot tell."""


class Upload:
    """One worker's contribution and payload, while they arrive."""

    def __init__(self) -> None:
        self.head: Contribution | None = None
        self.first_piece = b""  # if the head was fetched alone
        self.payload = bytearray()
        self.transfer: Transfer | None = None
        self.will_not_come = False
        self.quiet_looks = 0
        self.looks: dict[int, PollSchedule] = {}  # by piece

    @property
    def has_all_pieces(self) -> bool:
        if self.transfer is None:
            return self.head is not None and self.head.size <= INLINE_BYTES
        return self.transfer.complete

    @property
    def failed(self) -> bool:
        return self.transfer is not None and self.transfer.failed


class RoundArrivals:
    """An open round. All calls to the store are made by other threads, so giving up the connection ends it at once.

    Attributes:
        late: the members without which this process has closed the round, at its deadline.
    """

    _terms: Terms
    held_up_by: Cause | None = None
    """Why the round has been open for long, unless for the network."""

    def __init__(self, run_state: RunState, round_keys: RoundKeys, size: int | None, on_progress: Callable[[], None]) -> None:
        """Without the payloads' ``size``, only their heads are fetched."""
        self._run_state, self._connection, self.round_keys = run_state, run_state.connection, round_keys
        self._size, self._on_progress = size, on_progress
        self._uploads: dict[int, Upload] = {}
        self._listened_to: set[int] = set()
        self._record: Record | None = None
        self._is_over = self._is_overdue = False
        self.late: list[int] = []
        self._habits = round_keys.routes.habits_for_next(size or 0)
        self._opened_at = self._moved_at = self._connection.clock.monotonic()  # the second: when a piece has last moved

    @property
    def _pattern(self) -> Contribution | None:
        """The contribution that all must fit, once it is known."""
        raise NotImplementedError

    @property
    def _own_workers(self) -> list[int]:
        return []

    @property
    def _is_heard(self) -> bool:
        """Whether the others can see that this process has come to the round."""
        return True

    def end(self) -> None:
        """Stops all that is still under way."""
        self._is_over = True

    def _is_closed(self) -> bool:
        return self._record is not None or self._is_over

    def _close(self, record: Record) -> None:
        with self._connection.changed:
            self._record = self._record or record

    def _take_record(self, data: bytes) -> None:
        record = Record.decode(data)
        self._close(record)
        self._run_state.note(record)  # which tells this worker the round to beat in

    def _note_move(self) -> None:
        self._moved_at = self._connection.clock.monotonic()
        self._on_progress()

    # --- who is waited for -------------------------------------------------------------------------------------------

    def _signs(self, member: int | str, round: int = 0, heartbeats: int = 0) -> Signs:
        upload = self._uploads.get(member) if isinstance(member, int) else None
        moved = upload.transfer.moved if upload and upload.transfer else 0
        return round if heartbeats else 0, heartbeats, moved, self._connection.lasting_failures

    def _look_for_signs(self, member: int | str, seen: Signs) -> Signs:
        round = self._run_state.newest.number + 1
        return self._signs(member, round, self._run_state.count_heartbeats(round, member, seen[1] if seen[0] == round else 0))

    def _listen_to(self, seen: dict[int, Signs]) -> None:
        for worker in seen.keys() - self._listened_to:
            self._listened_to.add(worker)
            if not self._is_whole(worker):
                self._connection.spawn(self._listen_for_heartbeats, worker, seen[worker])

    def _listen_for_heartbeats(self, worker: int, seen: Signs) -> None:
        """Counts the looks in a row that find nothing new. A clock would also count the time in which this worker slept."""
        connection, upload = self._connection, self._uploads[worker]
        pause, is_to_tell = 0.0, not self._terms.waits_for_silent
        while not connection.wait_for(lambda: self._is_closed() or self._is_whole(worker), pause):
            was_heard, now = self._is_heard, self._look_for_signs(worker, seen)
            upload.quiet_looks = upload.quiet_looks + 1 if now == seen else 0
            seen, pause = now, connection.timeouts.heartbeat
            if is_to_tell and upload.quiet_looks == LOOKS_BEFORE_TELLING and worker in self._missing():
                is_to_tell = False
                self._tell_of_silence(self._run_state.label(worker))
            if was_heard and upload.head is None and worker in self._missing():  # and the store has just answered
                self.held_up_by = Cause.OTHER_SITE
            if upload.head is None and self._terms.has_moved_on(worker):
                upload.will_not_come = True
            connection.wake()

    def _tell_of_silence(self, label: str) -> None:
        what = "training goes on without" if self._connection.trains_on and self.round_keys.number else "waiting for"
        if self._pattern is not None:
            logger.info(f"step {self._pattern.step}: {what} {label}, of which nothing is heard")

    def _fits(self, part: Contribution) -> bool:
        pattern = self._pattern
        return pattern is not None and (part.tick, part.size) == (pattern.tick, pattern.size)

    def _is_whole(self, worker: int) -> bool:
        upload = self._uploads[worker]
        return upload.head is not None and upload.has_all_pieces and self._fits(upload.head)

    def _whole(self) -> dict[int, Contribution]:
        """Returns the others' contributions whose payloads have arrived."""
        heads = {worker: upload.head for worker, upload in list(self._uploads.items()) if self._is_whole(worker)}
        return {worker: head for worker, head in heads.items() if head is not None}

    def _missing(self) -> list[int]:
        """Returns the members that may still come."""
        awaited = rules.awaited(self._terms.previous, self._run_state.notices, also_paused=not self.round_keys.number)
        return [worker for worker in awaited if worker in self._uploads and not self._is_whole(worker) and self._may_come(worker)]

    def _is_of_no_use(self, worker: int) -> bool:
        upload = self._uploads[worker]
        return upload.failed or upload.will_not_come or (upload.head is not None and not self._fits(upload.head))

    def _may_come(self, worker: int) -> bool:
        return not self._is_of_no_use(worker) and (
            self._terms.waits_for_silent or self._uploads[worker].quiet_looks < POLLS_PER_SILENCE
        )

    def _headcount(self) -> int:
        """Also counts a newcomer whose payload is of no use. Only a record can tell it so."""
        previous, notices, whole = self._terms.previous, self._run_state.notices, self._whole()
        heads = [*whole.values(), *([self._pattern] if self._pattern else [])]
        taken = {order for head in heads for order in head.snapshots}
        loading = rules.needing_a_round(self._run_state.spec, previous, notices, taken)
        ready = rules.having_posted("ready", previous, notices)
        misfits = [worker for worker in ready if worker in self._uploads and self._is_of_no_use(worker)]
        return rules.headcount(previous, notices, [*self._own_workers, *whole, *loading, *misfits])

    def _needed_newcomers(self) -> list[int]:
        """Returns the workers that have caught up and are not expected yet, if the round lacks workers."""
        ready = rules.having_posted("ready", self._terms.previous, self._run_state.notices)
        unexpected = [worker for worker in ready if worker not in self._uploads and worker not in self._own_workers]
        is_short = unexpected and (len(self._run_state.present) < self._terms.least or self._lacks_workers())
        return unexpected if is_short else []

    def _wait_a_heartbeat_for(self, condition: Callable[[], bool]) -> bool:
        """Returns whether ``condition`` has come true. Meanwhile it begins to fetch from newcomers that the round needs."""
        connection = self._connection
        deadline = connection.clock.monotonic() + connection.timeouts.heartbeat
        while connection.wait_for(lambda: condition() or self._needed_newcomers(), deadline - connection.clock.monotonic()):
            if condition():
                return True
            self._expect(self._needed_newcomers())
        return False

    @property
    def silent(self) -> list[int]:
        """The members that this process has waited for in vain."""
        quiet = (worker for worker, upload in list(self._uploads.items()) if upload.quiet_looks >= POLLS_PER_SILENCE)
        return [worker for worker in quiet if not self._is_whole(worker)]

    def _lacks_workers(self) -> bool:
        return not self._missing() and self._headcount() < self._terms.least

    def _has_enough(self) -> bool:
        previous, missing = self._terms.previous, self._missing()
        if self._is_overdue and self._pattern is not None:
            missing = [worker for worker in missing if not rules.may_miss(previous, worker, self._pattern)]
        return len(self._run_state.notices) >= previous.notices and not missing and self._headcount() >= self._terms.least

    def _take_stock(self) -> tuple[list[Contribution], dict[int, Payload]]:
        """Returns the others' contributions that have arrived, and their payloads. Notes who is late."""
        with self._connection.changed:
            missing, whole = self._missing(), self._whole()
        self.late = [worker for worker in missing if self._is_overdue and worker not in whole]
        return list(whole.values()), {worker: self._uploads[worker].payload or head.inline for worker, head in whole.items()}

    def _set_deadline(self) -> None:
        if len(self._terms.previous.members) >= rules.MANY and self._pattern and self._pattern.progress.may_be_late:
            self._connection.spawn(self._keep_deadline)

    def _keep_deadline(self) -> None:
        connection, quorum = self._connection, rules.quorum(len(self._terms.previous.members))
        began_at = connection.clock.monotonic()
        connection.wait_for(lambda: self._is_closed() or len(self._own_workers) + len(self._whole()) >= quorum)
        grace = max(GRACE * (connection.clock.monotonic() - began_at), LEAST_GRACE * connection.timeouts.heartbeat)
        self._is_overdue = not connection.wait_for(self._is_closed, grace)

    # --- payloads ----------------------------------------------------------------------------------------------------

    def _expect(self, workers: Sequence[int]) -> None:
        """Begins to fetch what these workers send, unless it has begun already."""
        others = [worker for worker in workers if worker not in self._own_workers]
        with self._connection.changed:
            for worker in (each for each in others if each not in self._uploads):
                self._uploads[worker] = Upload()
                if self._size is not None and self._size > INLINE_BYTES:
                    self._fetch_payload(worker, self._size, len(others))
                elif not self._is_closed():
                    self._connection.spawn(self._fetch_head, worker)

    def _fetch_head(self, worker: int) -> None:
        upload, name = self._uploads[worker], self.round_keys.piece(worker, 0)
        try:
            data = self._connection.await_object(name, self._is_closed, may_be_damaged=True, looks=self._looks(worker, 0))
            self._note_move()
            head, upload.first_piece = Contribution.from_head(data)
            self._take_head(worker, head)
        except Damaged as error:
            logger.warning(f"{error}; the round goes on without {self._run_state.label(worker)}")
            upload.will_not_come = True

    def _take_head(self, worker: int, head: Contribution) -> None:
        self._uploads[worker].head = head

    def _fetch_payload(self, worker: int, size: int, senders: int) -> None:
        upload = self._uploads[worker]
        upload.payload = bytearray(size)
        streams, fetch = self.round_keys.routes.down(worker, senders), partial(self._fetch_piece, worker, upload)
        upload.transfer = Transfer(streams, size, fetch, self.round_keys.number)

    def _looks(self, worker: int, piece: int) -> PollSchedule:
        looks = self._uploads[worker].looks
        if piece not in looks:
            looks[piece] = PollSchedule(
                self._opened_at, self._connection.timeouts.heartbeat, None if piece else self._habits[worker]
            )
        return looks[piece]

    def _fetch_piece(self, worker: int, upload: Upload, number: int, place: slice) -> bool | None:
        def is_needless() -> bool:
            return self._is_over or (self._record is not None and worker not in self._record.senders)

        def await_head() -> bool:
            return connection.wait_for(lambda: upload.head or upload.failed or self._is_closed(), connection.timeouts.poll)

        connection, name = self._connection, self.round_keys.piece(worker, number)
        if number and connection.store.bills_requests and not await_head():  # one look stands for all, until the upload shows
            return None
        is_last_look = self._record is not None  # a piece that a record names is there, or has been deleted
        is_head = number == 0 and upload.head is None
        try:
            if number == 0 and not is_head:
                data: bytes | None = upload.first_piece
            elif is_last_look:
                data = connection.get(name, 0.0, is_needless, may_be_damaged=True)
            else:
                data = connection.look(name, self._looks(worker, number), is_needless, True, is_there=self._is_closed)
        except Damaged as error:
            logger.warning(f"{error}; it is not used")
            return False
        if data is None and not is_last_look:
            return None
        if data is not None and is_head:
            upload.head, data = Contribution.from_head(data)
            connection.wake()
        if data is None or len(data) != place.stop - place.start:
            await_head()  # which may show that the two workers do not fit together
            return False
        upload.payload[place] = data
        self._note_move()
        return True
