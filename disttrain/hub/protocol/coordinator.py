"""A coordinator: a process that does not train, and closes each round of deltas with their mean, like a parameter server.

Sites then download that mean, and not each other's payloads. A site asks for this by an ``AveragingRequest`` in its head. The
coordinator's record is only one more proposal, and the first record wins. So a coordinator may die, sleep or race with another at
any time.

The last coordinator to post a notice acts. Any other is a spare, which posts its own notice if the acting one falls silent. A
spare's timeout is shorter than the sites', so that they need not fall back to downloading all payloads.
"""

import math
import socket
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from disttrain.core.log import logger
from disttrain.hub.protocol import guards, rules
from disttrain.hub.protocol.announcements import RoundAnnouncer
from disttrain.hub.protocol.arrivals import POLLS_BEFORE_SUSPECTING, RoundArrivals
from disttrain.hub.protocol.cleanup import clean_up
from disttrain.hub.protocol.connection import Cancelled, Forgotten
from disttrain.hub.protocol.guards import Guard, Payload
from disttrain.hub.protocol.heartbeats import send_heartbeats
from disttrain.hub.protocol.messages import INLINE_BYTES, AveragingRequest, CodecSpec, Contribution, Mean, Record
from disttrain.hub.protocol.pieces import SMALLEST_PIECE_OF_A_MEAN, Transfer
from disttrain.hub.protocol.polling import ArrivalEstimate
from disttrain.hub.protocol.round_keys import ClosingTerms, RoundKeys, StreamPools
from disttrain.hub.protocol.run_state import RunState, heartbeat_name_of
from disttrain.hub.store.base import Damaged


class Averager(Protocol):
    """Makes the means of one fragment."""

    is_robust: bool

    def norm_of(self, payload: Payload) -> float:
        """Returns the norm of the delta in a payload; NaN if it cannot be decoded."""

    def mean(self, payloads: Sequence[Payload]) -> tuple[Payload, Sequence[float] | None]:
        """Returns the encoded mean that sites download, and the senders' weights in it."""

    def commit(self) -> None:
        """Notes that the record of the last mean has won, so that its compression error is fed back."""


class Coordinator:
    """Closes the rounds of one attempt of a run, or stands by as a spare.

    Threads: the thread that calls :meth:`run` also averages, and calls ``on_record``. Background threads move pieces, send
    heartbeats and clean up. If a notice dismisses this coordinator, the thread that reads the notice ends the open round.

    Attributes:
        number: the number of its latest notice, which identifies it; None before the first.
        rounds: the number of rounds that it has closed.
        on_record: is called with the record of each round that it has closed.
    """

    def __init__(self, run_state: RunState, averager_for: Callable[[CodecSpec], Averager]) -> None:
        self.run_state, self.connection = run_state, run_state.connection
        self.number: int | None = None
        self.rounds = 0
        self.on_record: Callable[[Record], None] = lambda _: None
        self._averager_for = averager_for
        self._averagers: dict[tuple[int | None, str], Averager] = {}
        self._routes = StreamPools(self.connection)
        self._announcer = RoundAnnouncer(run_state, None)
        run_state.is_far_behind, run_state.coordinates = lambda: False, True

    @property
    def is_acting(self) -> bool:
        return self.number is not None and self.run_state.coordinator == self.number

    @property
    def is_needless(self) -> bool:
        """Whether no round can come any more."""
        run_state = self.run_state
        return run_state.is_over or run_state.is_abandoned or (run_state.is_deserted(but=-1) and not run_state.may_begin_again)

    def run(self) -> None:
        """Returns when no round can come any more. Raises ``Cancelled`` if the connection is given up."""
        run_state = self.run_state
        try:
            while not self.is_needless:
                self.connection.wait_for(lambda: len(run_state.notices) >= run_state.newest.notices)
                if self.is_acting:
                    with suppress(Forgotten):  # this process has slept for very long
                        self._close_the_round_after(run_state.newest)
                else:
                    self._stand_by()
        finally:
            if self.is_acting:
                run_state.post_briefly("resigns", None, str(self.number))

    # --- as a spare --------------------------------------------------------------------------------------------------

    def _stand_by(self) -> None:
        acting = self.run_state.coordinator
        if acting is not None:
            logger.info(f"the coordinator on {self.run_state.host_of_coordinator(acting)} acts; this one is a spare")
            if not self._wait_until_silent(acting):
                return
        self._averagers.clear()  # their error feedback is stale: others have closed rounds since
        self.number = self.run_state.post("coordinates", text=socket.gethostname())
        logger.info(f"step {self.run_state.newest.step}: this coordinator {'begins' if acting is None else 'takes over'}")

    def _wait_until_silent(self, acting: int) -> bool:
        """Waits while the coordinator ``acting`` acts. Returns True if it has left sites waiting without a heartbeat."""
        run_state, connection = self.run_state, self.connection
        seen, quiet_polls = (0, 0, 0), 0
        while not connection.wait_for(lambda: run_state.coordinator != acting or self.is_needless, connection.timeouts.heartbeat):
            round = run_state.newest.number + 1
            if not any(self._has_requested_mean(round, worker) for worker in run_state.present or run_state.living):
                continue
            heartbeats = run_state.count_heartbeats(round, heartbeat_name_of(acting), seen[1] if seen[0] == round else 0)
            now = round, heartbeats, connection.lasting_failures
            seen, quiet_polls = now, quiet_polls + 1 if now == seen else 0
            if quiet_polls >= POLLS_BEFORE_SUSPECTING:
                return True
        return False

    def _has_requested_mean(self, round: int, worker: int) -> bool:
        with suppress(Damaged):
            head = self.connection.get(RoundKeys.of_round(round, self._routes).piece(worker, 0), may_be_damaged=True)
            return head is not None and Contribution.from_head(head)[0].order is not None
        return False

    # --- acting ------------------------------------------------------------------------------------------------------

    def _close_the_round_after(self, previous: Record) -> None:
        run_state, number = self.run_state, self.number
        assert number is not None
        round = self._open(RoundKeys.of_round(previous.number + 1, self._routes), number)

        def end_if_dismissed() -> None:
            if not self.is_acting or self.is_needless:
                round.end()

        run_state.on_notice = end_if_dismissed
        end_if_dismissed()
        proposal = round.run(ClosingTerms(previous, partial(self._propose, round, previous), run_state.spec.least))
        newest = run_state.newest
        if newest.number == previous.number:
            return
        record = newest if newest.number == round.round_keys.number else run_state.record(round.round_keys.number)
        is_own = record == proposal
        record = self._with_metrics(record)
        if is_own:
            if round.averager is not None and record.mean is not None and not record.is_withheld:
                round.averager.commit()
            self.rounds += 1
            self.connection.spawn(clean_up, run_state, previous, record)
            self.on_record(record)
        self.connection.wait_for(lambda: len(run_state.notices) >= record.notices)
        self._announcer.announce_others(previous, record)

    def _open(self, round_keys: RoundKeys, number: int) -> "CoordinatorRound":
        return CoordinatorRound(self.run_state, round_keys, number)

    def _with_metrics(self, record: Record) -> Record:
        """Returns a record with the sites' metrics, which only a private run stores apart."""
        return record

    def _propose(
        self, round: "CoordinatorRound", previous: Record, parts: Sequence[Contribution], payloads: Mapping[int, Payload]
    ) -> Record:
        assert round.order is not None
        verdict, mean = self._average(round, previous, parts, payloads)
        spec, notices = self.run_state.spec, self.run_state.notices
        record = rules.next_record(spec, previous, notices, parts, None, round.order.state_bytes, *verdict, round.late, mean)
        return record.model_copy(update={"steps": round.order.steps, "time": self.connection.clock.wall()})

    def _average(
        self, round: "CoordinatorRound", previous: Record, parts: Sequence[Contribution], payloads: Mapping[int, Payload]
    ) -> tuple[guards.Verdict, Mean | None]:
        """Lets the guards judge the payloads, and uploads the mean of the sound ones."""
        order, fragment = round.order, parts[0].progress.fragment
        assert order is not None
        round.averager = averager = self._averager(fragment, order)
        scale = math.inf if order.scale is None else order.scale
        guard = Guard(fragment or 0, scale, averager.norm_of if order.shows_norm else None, order.leeway)
        verdict = guards.judge(guard, previous, parts, payloads)
        sound = sorted(payloads.keys() - {each.worker for each in verdict.refused})
        return verdict, self._mean(round, averager, [payloads[worker] for worker in sound]) if sound else None

    def _mean(self, round: "CoordinatorRound", averager: Averager, payloads: Sequence[Payload]) -> Mean:
        data, work = averager.mean(payloads)
        round.publish(data)
        return Mean(
            by=round.coordinator, size=len(data), work=None if work is None else tuple(work), is_robust=averager.is_robust
        )

    def _codec_spec(self, digest: str) -> CodecSpec:
        return CodecSpec.decode(self.connection.await_object(f"recipe/{digest}"))

    def _averager(self, fragment: int | None, order: AveragingRequest) -> Averager:
        if (fragment, order.recipe) not in self._averagers:
            self._averagers[fragment, order.recipe] = self._averager_for(self._codec_spec(order.recipe))
        return self._averagers[fragment, order.recipe]


class CoordinatorRound(RoundArrivals):
    """A round as its coordinator sees it. It fetches only heads, until one of them requests a mean.

    The thread that fetches a head updates ``order`` and the reference head, under ``connection.changed``.

    Attributes:
        order: the averaging request of the longest-serving member that has made one.
        averager: the averager that has measured the round's payloads.
    """

    def __init__(self, run_state: RunState, round_keys: RoundKeys, coordinator: int) -> None:
        super().__init__(run_state, round_keys, None, lambda: None)
        self.coordinator = coordinator
        self.averager: Averager | None = None
        self._estimates = defaultdict(ArrivalEstimate)  # sites delay their polls too, and two delays would lengthen each other
        self._senior: Contribution | None = None
        self._arrived: tuple[list[Contribution], dict[int, Payload]] | None = None
        self.order: AveragingRequest | None = None

    @property
    def _reference(self) -> Contribution | None:
        """The head of the longest-serving member so far. As without a coordinator, that member stays if two heads differ."""
        return self._senior

    def _is_closed(self) -> bool:
        return self._is_over or self._run_state.newest.number >= self.round_keys.number

    def run(self, terms: ClosingTerms) -> Record | None:
        """Returns when the round has closed or was ended, with this coordinator's proposal if it has come to one."""
        self._terms, connection, proposal = terms, self._connection, None
        try:
            if connection.store.bills_requests:  # poll only one member until the first head appears
                self._expect(terms.previous.members[:1])
                connection.wait_for(lambda: self._is_closed() or self._senior is not None, connection.timeouts.heartbeat)
            self._expect([*terms.previous.members, *self._run_state.present])
            self._wait_for(lambda: self.order is not None)
            if not self._is_closed():
                connection.spawn(self._send_heartbeats)
                self._set_deadline()
                seen = {worker: self._life_signs(worker) for worker in terms.previous.members}
                self._wait_for(self._has_collected, lambda: self._monitor(seen))
            if self._arrived is not None:
                proposal = terms.propose(*self._arrived)
                if connection.create(self.round_keys.record_name, proposal.encode(), self._is_closed):
                    self._run_state.note(proposal)
                else:
                    self._run_state.record(self.round_keys.number)
        except Cancelled:
            if connection.given_up:
                raise
        finally:
            self.end()
        return proposal

    def publish(self, mean: Payload, tag: str = "") -> None:
        def send(number: int, place: slice) -> bool:
            self._connection.create(
                self.round_keys.piece_of_mean(self.coordinator, number, tag), bytes(mean[place]), self._is_closed
            )
            return True

        upload = Transfer(self.round_keys.routes.up, len(mean), send, self.round_keys.number, SMALLEST_PIECE_OF_A_MEAN)
        self._connection.wait_for(lambda: upload.complete or upload.failed)
        if upload.failed:
            raise Cancelled

    def _has_collected(self) -> bool:
        """Fixes the round's contributions as soon as it may close. A head that comes later changes nothing."""
        if self._arrived is None and self.order is not None and self._has_enough() and self._complete_heads():
            self._arrived = self._collect_arrived()
        return self._arrived is not None

    def _wait_for(self, condition: Callable[[], bool], after_a_heartbeat: Callable[[], None] = lambda: None) -> None:
        """Waits for ``condition``. After a heartbeat interval it also polls non-members, one of which may be the last worker."""
        while not self._wait_a_heartbeat_for(lambda: self._is_closed() or condition()):
            after_a_heartbeat()
            self._expect(self._run_state.living)

    def _take_head(self, worker: int, head: Contribution) -> None:
        with self._connection.changed:
            super()._take_head(worker, head)
            if self._arrived is not None:
                return
            by_seniority = [each for each in (*self._terms.previous.members, *self._uploads) if each in self._uploads]
            heads = {each: said for each in by_seniority if (said := self._uploads[each].head) is not None}
            self._senior = self._reference_among(list(heads.values()))
            fitting = {sender: head for sender, head in heads.items() if self._fits(head)}
            orders = [each.order for each in fitting.values() if each.order is not None]
            self.order = self._request_among(orders) if orders else None
            for sender, part in fitting.items() if self.order else ():
                if self._uploads[sender].transfer is None and part.size > INLINE_BYTES:
                    self._fetch_payload(sender, part.size, len(self._uploads))

    def _reference_among(self, heads: Sequence[Contribution]) -> Contribution:
        return heads[0]

    def _request_among(self, orders: Sequence[AveragingRequest]) -> AveragingRequest:
        return orders[0]

    def _send_heartbeats(self) -> None:
        """Sends heartbeats only while it can read a payload that awaits a mean. Otherwise the sites close the round."""

        def content() -> bytes | None:
            uploads = [each for each in list(self._uploads.values()) if each.transfer or each.has_all_pieces]
            return b"" if any(each.head and each.head.order and not each.failed for each in uploads) else None

        send_heartbeats(self._connection, self.round_keys.folder, heartbeat_name_of(self.coordinator), self._is_closed, content)
