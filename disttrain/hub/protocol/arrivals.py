"""Downloads the payloads of an open round, and decides which members are still worth waiting for.

A round waits for every member that shows life, by a heartbeat or a piece of its payload. Among many members, one is always late.
So such a round has a deadline, which begins once a quorum has arrived. A worker that misses the deadline stays a member, and the
next round of that fragment waits for its work.

A round with fewer than ``--min-workers`` also waits for workers that are catching up, unless their snapshot needs it to close.
"""

from collections.abc import Callable, Sequence
from functools import partial

from disttrain.core.log import logger
from disttrain.core.waits import Cause
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import POLLS_PER_SILENCE
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import INLINE_BYTES, Contribution, Record
from disttrain.hub.protocol.pieces import Transfer
from disttrain.hub.protocol.polling import PollSchedule
from disttrain.hub.protocol.round_keys import ClosingTerms, RoundKeys
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.base import Damaged

POLLS_BEFORE_SUSPECTING = 2
"""After this many quiet polls, a silence is logged, or a spare coordinator takes over.

A single poll may fall between two heartbeats of a process that is only slow.
"""
GRACE, LEAST_GRACE = 0.5, 0.4
"""The time from the quorum to the deadline, as a share of the quorum's time; and its minimum, in heartbeat intervals."""

LifeSigns = tuple[int, int, int, int]
"""The round of a member's heartbeats, their count, its downloaded pieces, and this process's lasting store failures.

A poll is *quiet* if none of them has changed. The failures count because an outage here says nothing about the member.
"""


class Upload:
    """One worker's head and payload, while this process downloads them."""

    def __init__(self) -> None:
        self.head: Contribution | None = None
        self.first_piece = b""  # if the head was fetched alone
        self.payload = bytearray()
        self.transfer: Transfer | None = None
        self.will_not_come = False
        self.quiet_polls = 0
        self.schedules: dict[int, PollSchedule] = {}  # by piece

    @property
    def has_all_pieces(self) -> bool:
        if self.transfer is None:
            return self.head is not None and self.head.size <= INLINE_BYTES
        return self.transfer.complete

    @property
    def failed(self) -> bool:
        return self.transfer is not None and self.transfer.failed


class RoundArrivals:
    """The base class of an open round, as a worker, a coordinator or a federated owner sees it.

    Threads: one thread calls the subclass's ``run``, and waits there. Background threads fetch the heads and pieces, poll the
    heartbeats of each overdue member, and watch the deadline. So giving up the connection ends the wait at once.
    ``connection.changed`` guards the record, and additions to ``_uploads``. Background threads set the fields of an ``Upload``
    without it, and then wake the waiting thread.

    Attributes:
        late: the members that this process has left out because they missed the deadline.
    """

    _terms: ClosingTerms
    held_up_by: Cause | None = None
    """Why the round has been open for long; None if the network is the cause."""

    def __init__(self, run_state: RunState, round_keys: RoundKeys, size: int | None, on_progress: Callable[[], None]) -> None:
        """``size`` is that of every payload. If it is None, only heads are fetched at first."""
        self._run_state, self._connection, self.round_keys = run_state, run_state.connection, round_keys
        self._size, self._on_progress = size, on_progress
        self._uploads: dict[int, Upload] = {}
        self._monitored: set[int] = set()
        self._record: Record | None = None
        self._is_over = self._is_overdue = False
        self.late: list[int] = []
        self._estimates = round_keys.routes.estimates_for_next(size or 0)
        self._opened_at = self._moved_at = self._connection.clock.monotonic()  # the second: when a piece has last moved

    @property
    def _reference(self) -> Contribution | None:
        """The contribution whose tick and size all others must have; None until it is known."""
        raise NotImplementedError

    @property
    def _own_workers(self) -> list[int]:
        return []

    @property
    def _is_visible(self) -> bool:
        """Whether the others can see that this process has come to the round."""
        return True

    @property
    def _closes_by_heads(self) -> bool:
        """Whether a worker's head shows that all of its payload is there, so that no piece is needed for the record."""
        return self._size is not None and self._size <= INLINE_BYTES

    def end(self) -> None:
        """Cancels the round's transfers and background threads."""
        self._is_over = True

    def _is_closed(self) -> bool:
        return self._record is not None or self._is_over

    def _close(self, record: Record) -> None:
        with self._connection.changed:
            self._record = self._record or record

    def _take_record(self, data: bytes) -> None:
        record = Record.decode(data)
        self._close(record)
        self._run_state.note(record)  # so this worker's heartbeats move on to the next round

    def _note_move(self) -> None:
        self._moved_at = self._connection.clock.monotonic()
        self._on_progress()

    # --- who is waited for -------------------------------------------------------------------------------------------

    def _life_signs(self, member: int | str, round: int = 0, heartbeats: int = 0) -> LifeSigns:
        upload = self._uploads.get(member) if isinstance(member, int) else None
        moved = upload.transfer.moved if upload and upload.transfer else 0
        return round if heartbeats else 0, heartbeats, moved, self._connection.lasting_failures

    def _poll_life_signs(self, member: int | str, seen: LifeSigns) -> LifeSigns:
        round = self._run_state.newest.number + 1
        return self._life_signs(
            member, round, self._run_state.count_heartbeats(round, member, seen[1] if seen[0] == round else 0)
        )

    def _monitor(self, seen: dict[int, LifeSigns]) -> None:
        """Starts one thread that polls heartbeats for each worker in ``seen`` whose payload has not arrived."""
        for worker in seen.keys() - self._monitored:
            self._monitored.add(worker)
            if not self._is_complete(worker):
                self._connection.spawn(self._poll_heartbeats, worker, seen[worker])

    def _poll_heartbeats(self, worker: int, seen: LifeSigns) -> None:
        """Counts a worker's quiet polls in a row. A timer would also count the time in which this process slept."""
        connection, upload = self._connection, self._uploads[worker]
        pause, should_log = 0.0, not self._terms.waits_for_silent
        while not connection.wait_for(lambda: self._is_closed() or self._is_complete(worker), pause):
            was_visible, now = self._is_visible, self._poll_life_signs(worker, seen)
            upload.quiet_polls = upload.quiet_polls + 1 if now == seen else 0
            seen, pause = now, connection.timeouts.heartbeat
            if should_log and upload.quiet_polls == POLLS_BEFORE_SUSPECTING and worker in self._missing():
                should_log = False
                self._log_silence(self._run_state.label(worker))
            if was_visible and upload.head is None and worker in self._missing():  # and the store has just answered
                self.held_up_by = Cause.OTHER_SITE
            if upload.head is None and self._terms.has_moved_on(worker):
                upload.will_not_come = True
            connection.wake()

    def _log_silence(self, label: str) -> None:
        what = "training goes on without" if self._connection.trains_on and self.round_keys.number else "waiting for"
        if self._reference is not None:
            logger.info(f"step {self._reference.step}: {what} {label}, which sends no heartbeats")

    def _fits(self, part: Contribution) -> bool:
        reference = self._reference
        return reference is not None and (part.tick, part.size) == (reference.tick, reference.size)

    def _is_complete(self, worker: int) -> bool:
        upload = self._uploads[worker]
        return upload.head is not None and (self._closes_by_heads or upload.has_all_pieces) and self._fits(upload.head)

    def _complete_heads(self) -> dict[int, Contribution]:
        """Returns the other workers' contributions whose payloads have fully arrived."""
        heads = {worker: upload.head for worker, upload in list(self._uploads.items()) if self._is_complete(worker)}
        return {worker: head for worker, head in heads.items() if head is not None}

    def _missing(self) -> list[int]:
        """Returns the members that may still come."""
        awaited = rules.awaited(self._terms.previous, self._run_state.notices, also_paused=not self.round_keys.number)
        return [
            worker for worker in awaited if worker in self._uploads and not self._is_complete(worker) and self._may_come(worker)
        ]

    def _is_of_no_use(self, worker: int) -> bool:
        upload = self._uploads[worker]
        return upload.failed or upload.will_not_come or (upload.head is not None and not self._fits(upload.head))

    def _may_come(self, worker: int) -> bool:
        return not self._is_of_no_use(worker) and (
            self._terms.waits_for_silent or self._uploads[worker].quiet_polls < POLLS_PER_SILENCE
        )

    def _headcount(self) -> int:
        """Counts the workers towards ``--min-workers``.

        A newcomer whose payload is unusable counts too, because it can learn that only from a record.
        """
        previous, notices, whole = self._terms.previous, self._run_state.notices, self._complete_heads()
        heads = [*whole.values(), *([self._reference] if self._reference else [])]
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
        """Waits up to one heartbeat interval for ``condition``. Meanwhile starts to fetch from newcomers that are needed."""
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
        quiet = (worker for worker, upload in list(self._uploads.items()) if upload.quiet_polls >= POLLS_PER_SILENCE)
        return [worker for worker in quiet if not self._is_complete(worker)]

    def _lacks_workers(self) -> bool:
        return not self._missing() and self._headcount() < self._terms.least

    def _has_enough(self) -> bool:
        previous, missing = self._terms.previous, self._missing()
        if self._is_overdue and self._reference is not None:
            missing = [worker for worker in missing if not rules.may_miss(previous, worker, self._reference)]
        return len(self._run_state.notices) >= previous.notices and not missing and self._headcount() >= self._terms.least

    def _collect_arrived(self) -> tuple[list[Contribution], dict[int, Payload]]:
        """Returns the other workers' complete contributions and their payloads, and sets ``late``."""
        with self._connection.changed:
            missing, whole = self._missing(), self._complete_heads()
        self.late = [worker for worker in missing if self._is_overdue and worker not in whole]
        return list(whole.values()), {worker: self._uploads[worker].payload or head.inline for worker, head in whole.items()}

    def _set_deadline(self) -> None:
        if len(self._terms.previous.members) >= rules.MANY and self._reference and self._reference.progress.may_be_late:
            self._connection.spawn(self._watch_deadline)

    def _watch_deadline(self) -> None:
        connection, quorum = self._connection, rules.quorum(len(self._terms.previous.members))
        began_at = connection.clock.monotonic()
        connection.wait_for(lambda: self._is_closed() or len(self._own_workers) + len(self._complete_heads()) >= quorum)
        grace = max(GRACE * (connection.clock.monotonic() - began_at), LEAST_GRACE * connection.timeouts.heartbeat)
        self._is_overdue = not connection.wait_for(self._is_closed, grace)

    # --- payloads ----------------------------------------------------------------------------------------------------

    def _expect(self, workers: Sequence[int]) -> None:
        """Starts to download from each of ``workers``, unless that has begun already."""
        others = [worker for worker in workers if worker not in self._own_workers]
        with self._connection.changed:
            for worker in (each for each in others if each not in self._uploads):
                self._uploads[worker] = Upload()
                if self._size is not None and not self._closes_by_heads:
                    self._fetch_payload(worker, self._size, len(others))
                elif not self._is_closed():
                    self._connection.spawn(self._fetch_head, worker)

    def _fetch_head(self, worker: int) -> None:
        upload, name = self._uploads[worker], self.round_keys.piece(worker, 0)
        try:
            data = self._connection.await_object(name, self._is_closed, may_be_damaged=True, schedule=self._schedule(worker, 0))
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

    def _schedule(self, worker: int, piece: int) -> PollSchedule:
        schedules = self._uploads[worker].schedules
        if piece not in schedules:
            schedules[piece] = PollSchedule(
                self._opened_at, self._connection.timeouts.heartbeat, None if piece else self._estimates[worker]
            )
        return schedules[piece]

    def _fetch_piece(self, worker: int, upload: Upload, number: int, place: slice) -> bool | None:
        """Fetches one piece in a stream's thread. Returns whether it could, or None if the piece is not there yet."""

        def is_needless() -> bool:
            return self._is_over or (self._record is not None and worker not in self._record.senders)

        def await_head() -> bool:
            return connection.wait_for(lambda: upload.head or upload.failed or self._is_closed(), connection.timeouts.poll)

        connection, name = self._connection, self.round_keys.piece(worker, number)
        if number and connection.store.bills_requests and not await_head():  # poll only the head until it exists
            return None
        is_last_poll = self._record is not None  # a piece that a record names is there, or has been deleted
        is_head = number == 0 and upload.head is None
        try:
            if number == 0 and not is_head:
                data: bytes | None = upload.first_piece
            elif is_last_poll:
                data = connection.get(name, 0.0, is_needless, may_be_damaged=True)
            else:
                data = connection.poll(name, self._schedule(worker, number), is_needless, True, is_there=self._is_closed)
        except Damaged as error:
            logger.warning(f"{error}; it is not used")
            return False
        if data is None and not is_last_poll:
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
