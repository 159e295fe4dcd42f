"""One round, as one worker sees it: upload the payload, fetch the others', and close the round unless somebody else does.

A worker proposes a record once it holds the payloads of all members that still show life. So a record names only payloads that
are whole, and a sender's death no longer matters. Whoever loses the race, or gets no answer, reads the record that stands.

Payloads travel from the moment a round is opened, also while earlier rounds are still open. Only the records follow each other.

A bucket bills every request. So there only one worker proposes at once: the one that knows its upload to be the last, or else the
author of the previous record. The others propose if they do not find a record soon.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from disttrain.elastic.protocol import rules
from disttrain.elastic.protocol.connection import LOOKS, Cancelled, Connection
from disttrain.elastic.protocol.guards import Payload as Payload
from disttrain.elastic.protocol.looks import Habit, Looks
from disttrain.elastic.protocol.messages import INLINE_BYTES, Contribution, Record
from disttrain.elastic.protocol.pieces import STREAMS, Streams, Transfer
from disttrain.elastic.protocol.run_state import RunState
from disttrain.elastic.store.base import Damaged
from disttrain.log import logger
from disttrain.waits import Cause

DOWNLOADS = 2 * STREAMS
"""The most pieces that a worker fetches at a time, from all others together."""
LOOKS_BEFORE_TELLING = 2
"""A single look may fall between two beats of a worker that is only slow."""
LOOKS_BEFORE_PROPOSING = 2
"""So often a worker looks for another one's record in a bucket."""


Habits = Mapping[int | None, Habit]
"""When a bucket has had each worker's payload; under None, the record."""


class OutOfStep(RuntimeError):
    """This worker does not run what the others run, or does not read the same log."""


class Routes:
    """The streams for a worker's uploads, and for its downloads from each other worker. Rounds that share them take turns."""

    def __init__(self, connection: Connection) -> None:
        self.up = Streams(connection)
        self._down: dict[int, Streams] = {}
        self._habits: dict[tuple[int, bool], Habits] = {}
        self._last_size = 0

    def down(self, worker: int, senders: int) -> Streams:
        streams = self._down.setdefault(worker, Streams(self.up.connection))
        streams.count = min(STREAMS, max(2, DOWNLOADS // senders))
        return streams

    def habits_for_next(self, size: int) -> Habits:
        """Returns those of rounds like the next. Workers wait for an exchange of a few bytes, so they begin the next together."""
        kind = size.bit_length(), self._last_size <= INLINE_BYTES
        self._last_size = size
        return self._habits.setdefault(kind, defaultdict(Habit))


@dataclass(frozen=True)
class Venue:
    """Where a round takes place."""

    folder: str
    record_name: str
    routes: Routes
    number: int = 0
    is_closed: bool = False
    """Whether the record is known to exist, so that there is no use in an upload."""


@dataclass(frozen=True)
class Terms:
    """When a round may close, and with what record."""

    previous: Record
    """Names the members."""
    propose: Callable[[Sequence[Contribution], Mapping[int, Payload]], Record]
    """Takes the contributions that have arrived, and their payloads by worker."""
    least: int = 1
    waits_for_silent: bool = False
    has_moved_on: Callable[[int], bool] = lambda worker: False
    """Finds out whether a member, although alive, will never come to this round."""


class Parcel:
    """One worker's contribution and payload, while they arrive."""

    def __init__(self, size: int) -> None:
        self.head: Contribution | None = None
        self.payload = bytearray(size if size > INLINE_BYTES else 0)
        self.transfer: Transfer | None = None
        self.will_not_come = False
        self.quiet_looks = 0
        self.looks: dict[int, Looks] = {}  # by piece

    @property
    def has_all_pieces(self) -> bool:
        return self.transfer is None or self.transfer.complete

    @property
    def failed(self) -> bool:
        return self.transfer is not None and self.transfer.failed


class Gathering:
    """Opens a round. All calls to the store are made by other threads, so giving up the connection ends it at once.

    A round that has closed can be fetched before this worker comes to it. ``own`` is then set later, to be checked against it.
    """

    _terms: Terms
    held_up_by: Cause | None = None
    """Why the round has been open for long, unless for the network."""

    def __init__(
        self, run_state: RunState, venue: Venue, own: Contribution, payload: Payload, on_progress: Callable[[], None]
    ) -> None:
        self._run_state, self._connection, self.venue = run_state, run_state.connection, venue
        self.own, self._payload, self._on_progress = own, payload, on_progress
        self._size = own.size
        self._parcels: dict[int, Parcel] = {}
        self._record: Record | None = None
        self._upload: Transfer | None = None
        self._head_is_up = self._is_over = False
        self._sent_at = -math.inf  # when the latest of its own pieces was up
        self._habits = venue.routes.habits_for_next(own.size)
        self._opened_at = self._moved_at = self._connection.clock.monotonic()  # the second: when a piece has last moved
        if not venue.is_closed:
            if own.size > INLINE_BYTES:
                self._upload = Transfer(venue.routes.up, own.size, self._send_piece, venue.number)
            else:
                self._connection.spawn(self._send_piece, 0, slice(0))
            self._expect(run_state.present)
        self._connection.spawn(self._await_record)

    def run(self, terms: Terms) -> tuple[Record, list[Payload] | None]:
        """Returns the record and its payloads; None if one is not to be had. Raises ``Cancelled`` if the worker gives up."""
        self._terms = terms
        try:
            if not (self.venue.is_closed or self._is_closed()):
                self._take_part()
            self._connection.wait_for(self._is_closed)
            if self._record is None:
                raise Cancelled
            return self._record, self._collect(self._record)
        finally:
            self.end()

    def end(self) -> None:
        """Stops all that is still under way."""
        self._is_over = True

    def end_in_an_outage(self) -> None:
        while not self._connection.wait_for(self._is_closed, self._connection.patience.beat / 4):
            if not self._connection.is_in_touch:
                self.end()

    def _is_closed(self) -> bool:
        return self._record is not None or self._is_over

    def _close(self, record: Record) -> None:
        with self._connection.changed:
            self._record = self._record or record
            if self.venue.is_closed and record.contributions:
                self._size = record.contributions[0].size
            if all(part.size == self._size for part in record.contributions):
                self._expect(record.contributors)

    def _await_record(self) -> None:
        """Looks into a bucket seldom, because :meth:`_propose` gets the record, unless others close the round sooner."""
        beat = self._connection.patience.beat
        is_aside = not self.venue.number  # its heads are deleted once it has closed
        looks = Looks(self._opened_at, beat) if is_aside else Looks(self._opened_at + beat, beat, shortest=beat)

        def is_there() -> bool:
            return not is_aside and self.venue.number <= self._run_state.newest.number

        self._take_record(self._connection.await_object(self.venue.record_name, self._is_closed, looks=looks, is_there=is_there))

    def _take_record(self, data: bytes) -> None:
        record = Record.decode(data)
        self._close(record)
        self._run_state.note(record)  # which tells this worker the round to beat in

    def _expect(self, workers: Sequence[int]) -> None:
        """Begins to fetch what these workers send, unless it has begun already."""
        others = [worker for worker in workers if worker != self.own.worker]
        with self._connection.changed:
            for worker in (each for each in others if each not in self._parcels):
                parcel = self._parcels[worker] = Parcel(self._size)
                if parcel.payload:
                    streams, fetch = self.venue.routes.down(worker, len(others)), partial(self._fetch_piece, worker, parcel)
                    parcel.transfer = Transfer(streams, self._size, fetch, self.venue.number)
                elif not self._is_closed():
                    self._connection.spawn(self._fetch_head, worker)

    # --- while the round is open -------------------------------------------------------------------------------------

    def _take_part(self) -> None:
        connection, members = self._connection, self._terms.previous.members
        self._expect(members)
        seen = {worker: self._signs(worker, 0, 0) for worker in members if worker != self.own.worker}
        if self._lacks_workers():
            self.held_up_by = Cause.TOO_FEW
        if not connection.wait_for(self._may_close, connection.patience.beat):
            for worker, signs in seen.items():
                connection.spawn(self._listen_for_beats, worker, signs)
            if not connection.wait_for(self._may_close, connection.patience.beat):
                if self._lacks_workers():
                    self.held_up_by = Cause.TOO_FEW
                    logger.info(f"step {self.own.step}: training waits until --min-workers {self._terms.least} are there")
                while not connection.wait_for(self._may_close, connection.patience.beat):
                    if self._headcount() < self._terms.least:  # it is not stuck, and so goes on beating
                        self._on_progress()
        if not self._is_closed():
            self._refuse_to_overrule()
            whole = self._whole()
            payloads = {worker: self._parcels[worker].payload or head.inline for worker, head in whole.items()}
            record = self._terms.propose([self.own, *whole.values()], {self.own.worker: self._payload, **payloads})
            connection.spawn(self._propose, record, [self.own.worker, *whole])

    def _send_piece(self, number: int, place: slice) -> bool:
        piece = bytes(self._payload[place])
        self._connection.create(self._name(self.own.worker, number), piece if number else self.own.head(piece), self._is_closed)
        self._sent_at = self._connection.clock.monotonic()
        self._note_move()
        if number == 0:
            self._head_is_up = True
        return True

    def _note_move(self) -> None:
        self._moved_at = self._connection.clock.monotonic()
        self._on_progress()

    def _fetch_head(self, worker: int) -> None:
        """Fetches a contribution that holds its payload."""
        parcel, name = self._parcels[worker], self._name(worker, 0)
        try:
            data = self._connection.await_object(name, self._is_closed, may_be_damaged=True, looks=self._looks(worker, 0))
            self._note_move()
            parcel.head, _ = Contribution.from_head(data)
        except Damaged as error:
            logger.warning(f"{error}; the round goes on without {self._run_state.label(worker)}")
            parcel.will_not_come = True

    def _signs(self, worker: int, round: int, beats: int) -> tuple[int, int, int, int]:
        """Returns what changes while a worker lives, or while this one cannot tell."""
        transfer = self._parcels[worker].transfer
        return round if beats else 0, beats, transfer.moved if transfer else 0, self._connection.lasting_failures

    def _listen_for_beats(self, worker: int, seen: tuple[int, int, int, int]) -> None:
        """Counts the looks in a row that find nothing new. A clock would also count the time in which this worker slept."""
        connection, parcel = self._connection, self._parcels[worker]
        pause, is_to_tell = 0.0, not self._terms.waits_for_silent
        while not connection.wait_for(lambda: self._is_closed() or worker in self._whole(), pause):
            round, was_up = self._run_state.newest.number + 1, self._head_is_up
            now = self._signs(worker, round, self._run_state.count_beats(round, worker, seen[1] if seen[0] == round else 0))
            parcel.quiet_looks = parcel.quiet_looks + 1 if now == seen else 0
            seen, pause = now, connection.patience.beat
            if is_to_tell and parcel.quiet_looks == LOOKS_BEFORE_TELLING and worker in self._missing():
                is_to_tell = False
                what = "training goes on without" if connection.trains_on and self.venue.number else "waiting for"
                logger.info(f"step {self.own.step}: {what} {self._run_state.label(worker)}, of which nothing is heard")
            if was_up and parcel.head is None and worker in self._missing():  # and the store has just answered
                self.held_up_by = Cause.OTHER_SITE
            if parcel.head is None and self._terms.has_moved_on(worker):
                parcel.will_not_come = True
            connection.wake()

    def _fits(self, part: Contribution) -> bool:
        return (part.tick, part.size) == (self.own.tick, self.own.size)

    def _whole(self) -> dict[int, Contribution]:
        """Returns the others' contributions whose payloads have arrived."""
        heads = {worker: parcel.head for worker, parcel in list(self._parcels.items()) if parcel.has_all_pieces}
        return {worker: head for worker, head in heads.items() if head is not None and self._fits(head)}

    def _missing(self) -> list[int]:
        """Returns the members that are still worth waiting for."""
        awaited = rules.awaited(self._terms.previous, self._run_state.notices, also_paused=not self.venue.number)
        whole = self._whole()
        return [worker for worker in awaited if worker in self._parcels and worker not in whole and self._may_come(worker)]

    def _may_come(self, worker: int) -> bool:
        parcel = self._parcels[worker]
        if parcel.failed or parcel.will_not_come or (parcel.head is not None and not self._fits(parcel.head)):
            return False
        return self._terms.waits_for_silent or parcel.quiet_looks < LOOKS

    def _headcount(self) -> int:
        return rules.headcount(self._terms.previous, self._run_state.notices, [self.own.worker, *self._whole()])

    def _lacks_workers(self) -> bool:
        return not self._missing() and self._headcount() < self._terms.least

    def _may_close(self) -> bool:
        if self._is_closed():
            return True
        is_up = self._head_is_up and (self._upload is None or self._upload.complete)
        has_read_notices = len(self._run_state.notices) >= self._terms.previous.notices
        return is_up and has_read_notices and not self._missing() and self._headcount() >= self._terms.least

    def _refuse_to_overrule(self) -> None:
        """Lets the worker that has served longer stay, if two do not fit together."""
        for worker in self._terms.previous.members:
            if worker == self.own.worker:
                return
            if (head := self._parcels[worker].head) is not None:
                self._check(head)

    def _check(self, part: Contribution) -> None:
        if not self._fits(part):
            there, here = (f"{each.size:,} bytes at step {each.tick}" for each in (part, self.own))
            other = self._run_state.label(part.worker)
            raise OutOfStep(f"{other} sends {there}, and this one {here}: all must run the same model and strategy")

    def _propose(self, record: Record, arrived: Sequence[int]) -> None:
        connection, name = self._connection, self.venue.record_name
        yields = connection.store.bills_requests and not self._proposes_first(arrived)
        looks = Looks(self._moved_at, connection.patience.beat, self._habits[None] if yields else None)
        for _ in range(LOOKS_BEFORE_PROPOSING * yields):
            if (data := connection.look(name, looks, self._is_closed)) is not None:
                self._take_record(data)
                return
        if connection.create(name, record.encode(), self._is_closed):
            self._close(record)
        elif connection.store.bills_requests:
            self._take_record(connection.await_object(name, self._is_closed, looks=looks, is_there=lambda: True))

    def _proposes_first(self, arrived: Sequence[int]) -> bool:
        others = (self._parcels[worker] for worker in arrived if worker != self.own.worker)
        is_last = all(0 in each.looks and each.looks[0].found_at < self._sent_at for each in others)
        author = self._terms.previous.author
        return is_last or self.own.worker == (author if author in arrived else min(arrived))

    # --- payloads ----------------------------------------------------------------------------------------------------

    def _name(self, worker: int, piece: int) -> str:
        return f"{self.venue.folder}from/{worker}/{piece or 'head'}"

    def _looks(self, worker: int, piece: int) -> Looks:
        looks = self._parcels[worker].looks
        if piece not in looks:
            looks[piece] = Looks(self._opened_at, self._connection.patience.beat, None if piece else self._habits[worker])
        return looks[piece]

    def _fetch_piece(self, worker: int, parcel: Parcel, number: int, place: slice) -> bool | None:
        def is_needless() -> bool:
            return self._is_over or (self._record is not None and worker not in self._record.contributors)

        def await_head() -> bool:
            return connection.wait_for(lambda: parcel.head or parcel.failed or self._is_closed(), connection.patience.poll)

        connection, name = self._connection, self._name(worker, number)
        if number and connection.store.bills_requests and not await_head():  # one look stands for all, until the upload shows
            return None
        is_last_look = self._record is not None  # a piece that a record names is there, or has been deleted
        try:
            if is_last_look:
                data = connection.get(name, 0.0, is_needless, may_be_damaged=True)
            else:
                data = connection.look(name, self._looks(worker, number), is_needless, True, is_there=self._is_closed)
        except Damaged as error:
            logger.warning(f"{error}; it is not used")
            return False
        if data is None and not is_last_look:
            return None
        if data is not None and number == 0:
            parcel.head, data = Contribution.from_head(data)
            connection.wake()
        if data is None or len(data) != place.stop - place.start:
            await_head()  # which may show that the two workers do not fit together
            return False
        parcel.payload[place] = data
        self._note_move()
        return True

    def _collect(self, record: Record) -> list[Payload] | None:
        for part in record.contributions:
            self._check(part)
        if self.own.size <= INLINE_BYTES:
            return [part.inline for part in record.contributions]
        others = [worker for worker in record.contributors if worker != self.own.worker]
        parcels = [self._parcels[worker] for worker in others]
        self._connection.wait_for(lambda: all(each.has_all_pieces for each in parcels) or any(each.failed for each in parcels))
        if any(each.failed for each in parcels):
            return None
        return [self._parcels[worker].payload if worker in others else self._payload for worker in record.contributors]
