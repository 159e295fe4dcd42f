"""One round, as one worker sees it: upload the payload, fetch the others', and close the round unless somebody else does.

A worker proposes a record once it holds the payloads of all members that still show life. So a record names only complete
payloads, and a sender's death no longer matters. A worker that loses the race, or gets no answer, reads the winning record.

If every worker did that, all would fetch from all. So a round may have a *closer*, which gathers for all. That is the coordinator
for a round of deltas, or, among many members, the longest-serving one for a round of a few bytes. A worker then gathers only if
the closer falls silent, and never in a private run.

Payloads travel from the moment a round is opened, also while earlier rounds are still open. Only the records follow each other.

A bucket bills every request. So there only one worker proposes at once: the one that knows its upload to be the last, or else the
author of the previous record. The others propose if they do not find a record soon.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial

from disttrain.core.log import logger
from disttrain.core.waits import Cause
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.arrivals import RoundArrivals
from disttrain.hub.protocol.connection import POLLS_PER_SILENCE, Cancelled, Forgotten
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import INLINE_BYTES, CodecSpec, Contribution, Mean, Record
from disttrain.hub.protocol.pieces import SMALLEST_PIECE_OF_A_MEAN, Transfer
from disttrain.hub.protocol.polling import PollSchedule
from disttrain.hub.protocol.round_keys import ClosingTerms, RoundKeys
from disttrain.hub.protocol.run_state import RunState, heartbeat_name_of
from disttrain.hub.store.base import Damaged

POLLS_BEFORE_PROPOSING = 2
"""The number of times that a worker polls a bucket for another worker's record, before it proposes its own."""


class OutOfStep(RuntimeError):
    """This worker does not run what the others run, or does not read the same log."""


class WorkerRound(RoundArrivals):
    """An open round of a worker, whose contribution is ``own``. ``codec_spec`` belongs to its averaging request, if any.

    A round that has closed can be fetched before this worker comes to it. ``own`` is then set later, to be checked against it.

    Threads: the constructor starts the transfers, and a thread that waits for the record. It does not block. :meth:`run` blocks,
    and runs the guards; a background thread then tries to create the record. The thread that first has the record closes the
    round under ``connection.changed``, and starts the downloads that are still missing.

    Attributes:
        given_up_on: the coordinator that has fallen silent in this round, if any.
        is_forgotten: whether the round has ended because its record is long past, and deleted.
    """

    def __init__(
        self,
        run_state: RunState,
        round_keys: RoundKeys,
        own: Contribution,
        payload: Payload,
        on_progress: Callable[[], None],
        codec_spec: CodecSpec | None = None,
    ) -> None:
        super().__init__(run_state, round_keys, own.size, on_progress)
        self.own, self._payload, self._codec_spec = own, payload, codec_spec
        self.given_up_on: int | None = None
        self.is_forgotten = False
        self._upload: Transfer | None = None
        self._mean: tuple[bytearray, Transfer] | None = None
        self._head_is_up = self._has_logged_too_few = False
        self._sent_at = -math.inf  # when the latest of its own pieces was up
        if not round_keys.is_closed:
            if own.size > INLINE_BYTES:
                self._upload = Transfer(round_keys.routes.up, own.size, self._send_piece, round_keys.number)
            else:
                self._connection.spawn(self._send_piece, 0, slice(0))
            if self._closer() is None and not run_state.is_private:
                self._expect(run_state.present)
        self._connection.spawn(self._await_record)

    @property
    def _reference(self) -> Contribution:
        return self.own

    @property
    def _own_workers(self) -> list[int]:
        return [self.own.worker]

    @property
    def _is_visible(self) -> bool:
        return self._head_is_up

    @property
    def _is_up(self) -> bool:
        return self._head_is_up and (self._upload is None or self._upload.complete)

    def run(self, terms: ClosingTerms) -> tuple[Record, list[Payload] | None]:
        """Returns the record, and its payloads or their mean; None if one of them cannot be fetched.

        Raises ``Cancelled`` if the worker gives up.
        """
        self._terms = terms
        try:
            if self._run_state.is_private:
                self._await_the_coordinator()
            elif not self.round_keys.is_closed:
                self._defer_to_closer()
                if not self._is_closed():
                    self._take_part()
            self._connection.wait_for(self._is_closed)
            if self._record is None:
                raise Cancelled
            return self._record, self._collect(self._record)
        finally:
            self.end()

    def end_in_an_outage(self) -> None:
        """Ends the round once the store stops answering. It blocks until the round has closed, so it needs a thread."""
        while not self._connection.wait_for(self._is_closed, self._connection.timeouts.heartbeat / 4):
            if not self._connection.is_in_touch:
                self.end()

    def _close(self, record: Record) -> None:
        with self._connection.changed:
            super()._close(record)
            if self.round_keys.is_closed and record.contributions:
                self._size = record.contributions[0].size
            if any(part.size != self._size for part in record.contributions):
                return
            if record.mean is None:
                self._expect(record.contributors)
            elif self._mean is None:
                mean = bytearray(record.mean.size)
                fetch = partial(self._fetch_piece_of_mean, record.mean, mean)
                transfer = Transfer(
                    self.round_keys.routes.means, len(mean), fetch, self.round_keys.number, SMALLEST_PIECE_OF_A_MEAN
                )
                self._mean = mean, transfer

    def _await_record(self) -> None:
        """Waits for the record. It polls a bucket seldom if :meth:`_propose` is expected to get the record anyway."""
        heartbeat = self._connection.timeouts.heartbeat
        is_side_channel = not self.round_keys.number  # its heads are deleted once it has closed
        if is_side_channel:
            schedule = PollSchedule(self._opened_at, heartbeat)
        elif self._closer() is None:
            schedule = PollSchedule(self._opened_at + heartbeat, heartbeat, shortest=heartbeat)
        else:
            schedule = PollSchedule(self._opened_at, heartbeat, self._estimates[None])

        def is_there() -> bool:
            return not is_side_channel and self.round_keys.number <= self._run_state.newest.number

        try:
            data = self._connection.await_object(
                self.round_keys.record_name, self._is_closed, schedule=schedule, is_there=is_there
            )
        except Forgotten:
            self.is_forgotten = True
            self.end()
        else:
            self._take_record(data)

    # --- while somebody else is to close the round -------------------------------------------------------------------

    def _closer(self) -> int | str | None:
        """Returns the heartbeat name of the round's closer: a worker's number, or a string for a coordinator.

        None means that this worker gathers by itself.
        """
        run_state = self._run_state
        if self.own.order is not None:
            return None if (coordinator := run_state.coordinator) is None else heartbeat_name_of(coordinator)
        if not self._closes_by_heads or len(present := run_state.present) < rules.MANY:
            return None
        return None if present[0] == self.own.worker else present[0]

    def _defer_to_closer(self) -> None:
        """Returns when the round has closed, or has no closer that shows life."""
        while not self._is_closed() and (closer := self._closer()) is not None:
            coordinator = self._run_state.coordinator
            if not self._wait_until_silent(closer):
                continue
            if isinstance(closer, str):
                self.given_up_on = coordinator
            else:  # it need not be waited for a second time
                self._expect([closer])
                self._uploads[closer].quiet_polls = POLLS_PER_SILENCE
            return

    def _wait_until_silent(self, closer: int | str) -> bool:
        """Waits while ``closer`` is to close the round. Returns True if it falls silent, or has moved on."""
        connection, seen, quiet_polls = self._connection, self._life_signs(closer), 0
        while not connection.wait_for(lambda: self._is_closed() or self._closer() != closer, connection.timeouts.heartbeat):
            was_visible, was_up, now = self._is_visible, self._is_up, self._poll_life_signs(closer, seen)
            seen, quiet_polls = now, quiet_polls + 1 if was_visible and now == seen else 0
            if quiet_polls >= POLLS_PER_SILENCE or (isinstance(closer, int) and self._terms.has_moved_on(closer)):
                return True
            if self._are_too_few():
                self._wait_for_more_workers()
            elif was_up:
                self.held_up_by = Cause.OTHER_SITE
        return False

    def _are_too_few(self) -> bool:
        return self._terms.least > 1 and rules.are_too_few(self._run_state.spec, self._terms.previous, self._run_state.notices)

    def _await_the_coordinator(self) -> None:
        """Returns when the round has closed. A site of a private run cannot gather, so it waits for as long as that takes."""
        connection, run_state = self._connection, self._run_state
        seen, quiet_polls = self._life_signs(""), 0
        while not connection.wait_for(self._is_closed, connection.timeouts.heartbeat):
            if run_state.is_over and connection.get(self.round_keys.record_name) is None:
                connection.give_up("the run has ended")
            now = seen if (closer := self._closer()) is None else self._poll_life_signs(closer, seen)
            seen, quiet_polls = now, quiet_polls + 1 if self._is_visible and now == seen else 0
            if quiet_polls == POLLS_PER_SILENCE:
                logger.warning(f"step {self.own.step}: no round closes until the owner runs `disttrain coordinate OWNER` again")
            if self._are_too_few():
                self._wait_for_more_workers()
            elif self._is_up:
                self.held_up_by = Cause.OTHER_SITE
                self._on_progress()  # this worker is not stuck, so its heartbeats go on

    # --- while this worker may close it ------------------------------------------------------------------------------

    def _take_part(self) -> None:
        """Gathers the members' payloads, and proposes a record unless another has closed the round by then."""
        connection, members = self._connection, self._terms.previous.members
        self._expect(members)
        self._set_deadline()
        seen = {worker: self._life_signs(worker) for worker in members if worker != self.own.worker}
        if self._lacks_workers():
            self.held_up_by = Cause.TOO_FEW
        if not self._wait_a_heartbeat_for(self._may_close):
            self._monitor(seen)
            while not self._wait_a_heartbeat_for(self._may_close):
                if self._lacks_workers():
                    self._wait_for_more_workers()
                elif self._headcount() < self._terms.least:
                    self._on_progress()
        if not self._is_closed():
            self._check_against_seniors()
            parts, payloads = self._collect_arrived()
            record = self._terms.propose([self.own, *parts], {self.own.worker: self._payload, **payloads})
            connection.spawn(self._propose, record, [self.own.worker, *payloads])

    def _wait_for_more_workers(self) -> None:
        self.held_up_by = Cause.TOO_FEW
        self._on_progress()  # this worker is not stuck, so its heartbeats go on
        if not self._has_logged_too_few:
            self._has_logged_too_few = True
            logger.info(f"step {self.own.step}: training waits until --min-workers {self._terms.least} are there")

    def _may_close(self) -> bool:
        return self._is_closed() or (self._is_up and self._has_enough())

    def _check_against_seniors(self) -> None:
        """Raises ``OutOfStep`` if this worker does not fit one that has served longer. So the senior worker stays."""
        for worker in self._terms.previous.members:
            if worker == self.own.worker:
                return
            if (head := self._uploads[worker].head) is not None:
                self._check(head)

    def _check(self, part: Contribution) -> None:
        if not self._fits(part):
            there, here = (f"{each.size:,} bytes at step {each.tick}" for each in (part, self.own))
            other = self._run_state.label(part.worker)
            raise OutOfStep(f"{other} sends {there}, and this one {here}: all must run the same model and strategy")

    def _propose(self, record: Record, arrived: Sequence[int]) -> None:
        connection, name = self._connection, self.round_keys.record_name
        yields = connection.store.bills_requests and not self._proposes_first(arrived)
        schedule = PollSchedule(self._moved_at, connection.timeouts.heartbeat, self._estimates[None] if yields else None)
        for _ in range(POLLS_BEFORE_PROPOSING * yields):
            if (data := connection.poll(name, schedule, self._is_closed)) is not None:
                self._take_record(data)
                return
        if connection.create(name, record.encode(), self._is_closed):
            self._close(record)
        elif connection.store.bills_requests:
            self._take_record(connection.await_object(name, self._is_closed, schedule=schedule, is_there=lambda: True))

    def _proposes_first(self, arrived: Sequence[int]) -> bool:
        others = (self._uploads[worker] for worker in arrived if worker != self.own.worker)
        is_last = all(0 in each.schedules and each.schedules[0].found_at < self._sent_at for each in others)
        author = self._terms.previous.author
        return is_last or self.own.worker == (author if author in arrived else min(arrived))

    # --- payloads ----------------------------------------------------------------------------------------------------

    def _send_piece(self, number: int, place: slice) -> bool:
        piece, order, routes = bytes(self._payload[place]), self.own.order, self.round_keys.routes
        if number == 0 and order is not None and self._codec_spec is not None and order.recipe not in routes.uploaded_specs:
            folder = self._run_state.folder_of("recipe", self.own.worker)
            self._connection.create(folder + order.recipe, self._codec_spec.encode(), self._is_closed)
            routes.uploaded_specs.add(order.recipe)
        name = self.round_keys.piece(self.own.worker, number)
        self._connection.create(name, piece if number else self.own.head(piece), self._is_closed)
        self._sent_at = self._connection.clock.monotonic()
        self._note_move()
        if number == 0:
            self._head_is_up = True
        return True

    def _fetch_piece_of_mean(self, mean: Mean, into: bytearray, number: int, place: slice) -> bool:
        name = self.round_keys.piece_of_mean(mean.by, number, mean.tag)
        return bool(self._fetch_into(into, place, name, 0.0, lambda: self._is_over))

    def _fetch_into(self, into: bytearray, place: slice, name: str, wait: float, is_needless: Callable[[], bool]) -> bool | None:
        """Fetches one piece. Returns whether it was sound, or None if it has not come within ``wait`` seconds."""
        try:
            data = self._connection.get(name, wait, is_needless, may_be_damaged=True)
        except Damaged as error:
            logger.warning(f"{error}; it is not used")
            return False
        if data is None:
            return None
        if len(data) != place.stop - place.start:
            return False
        into[place] = data
        self._note_move()
        return True

    def _collect(self, record: Record) -> list[Payload] | None:
        for part in record.contributions:
            self._check(part)
        if self._mean is not None:
            mean, transfer = self._mean
            self._connection.wait_for(lambda: transfer.complete or transfer.failed)
            return None if transfer.failed else [mean]
        if self.own.size <= INLINE_BYTES:
            return [part.inline for part in record.contributions]
        others = [worker for worker in record.contributors if worker != self.own.worker]
        uploads = [self._uploads[worker] for worker in others]
        self._connection.wait_for(lambda: all(each.has_all_pieces for each in uploads) or any(each.failed for each in uploads))
        if any(each.failed for each in uploads):
            return None
        return [self._uploads[worker].payload if worker in others else self._payload for worker in record.contributors]
