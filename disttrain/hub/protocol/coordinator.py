"""A coordinator: a member that does not train, and closes each round of deltas with one mean.

Sites then download that mean, and not each other's payloads. They leave a round to the coordinator by an order in their heads.
Its record is one more proposal, and the first record stands. So it may die, sleep or race with another at any time.

The last coordinator to post a notice acts. Any other is a spare, which posts its own notice if that one falls silent. It has less
patience than the sites, so that they need not gather.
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
from disttrain.hub.protocol.arrivals import LOOKS_BEFORE_TELLING, RoundArrivals
from disttrain.hub.protocol.cleanup import clean_up
from disttrain.hub.protocol.connection import Cancelled, Forgotten
from disttrain.hub.protocol.guards import Guard, Payload
from disttrain.hub.protocol.heartbeats import send_heartbeats
from disttrain.hub.protocol.messages import INLINE_BYTES, AveragingRequest, CodecSpec, Contribution, Mean, Record
from disttrain.hub.protocol.pieces import SMALLEST_PIECE_OF_A_MEAN, Transfer
from disttrain.hub.protocol.polling import Habit
from disttrain.hub.protocol.round_keys import RoundKeys, Routes, Terms
from disttrain.hub.protocol.run_state import RunState, heartbeat_name_of
from disttrain.hub.store.base import Damaged


class Averager(Protocol):
    """Makes the means of one fragment."""

    is_robust: bool

    def norm_of(self, payload: Payload) -> float:
        """Returns the length of the delta in a payload; NaN if it cannot be decoded."""

    def mean(self, payloads: Sequence[Payload]) -> tuple[Payload, Sequence[float] | None]:
        """Returns the mean as sites download it, and the senders' work."""

    def commit(self) -> None:
        """Notes that the last mean stands."""


class Coordinator:
    """Serves one attempt of a run.

    Attributes:
        number: that of its latest notice; None before the first.
        rounds: how many it has closed.
        on_record: is called with each of their records.
    """

    def __init__(self, run_state: RunState, averager_for: Callable[[CodecSpec], Averager]) -> None:
        self.run_state, self.connection = run_state, run_state.connection
        self.number: int | None = None
        self.rounds = 0
        self.on_record: Callable[[Record], None] = lambda _: None
        self._averager_for = averager_for
        self._averagers: dict[tuple[int | None, str], Averager] = {}
        self._routes = Routes(self.connection)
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
        """Returns when it is needless. Raises ``Cancelled`` if its connection is given up."""
        run_state = self.run_state
        try:
            while not self.is_needless:
                self.connection.wait_for(lambda: len(run_state.notices) >= run_state.newest.notices)
                if self.is_acting:
                    with suppress(Forgotten):  # it has slept for very long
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
            if not self._outlasts(acting):
                return
        self._averagers.clear()  # their errors belong to means that others have long made up for
        self.number = self.run_state.post("coordinates", text=socket.gethostname())
        logger.info(f"step {self.run_state.newest.step}: this coordinator {'begins' if acting is None else 'takes over'}")

    def _outlasts(self, acting: int) -> bool:
        """Waits for as long as another coordinator acts. Returns whether that one has left sites waiting without a beat."""
        run_state, connection = self.run_state, self.connection
        seen, quiet_looks = (0, 0, 0), 0
        while not connection.wait_for(lambda: run_state.coordinator != acting or self.is_needless, connection.timeouts.heartbeat):
            round = run_state.newest.number + 1
            if not any(self._has_ordered(round, worker) for worker in run_state.present or run_state.living):
                continue
            heartbeats = run_state.count_heartbeats(round, heartbeat_name_of(acting), seen[1] if seen[0] == round else 0)
            now = round, heartbeats, connection.lasting_failures
            seen, quiet_looks = now, quiet_looks + 1 if now == seen else 0
            if quiet_looks >= LOOKS_BEFORE_TELLING:
                return True
        return False

    def _has_ordered(self, round: int, worker: int) -> bool:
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
        proposal = round.run(Terms(previous, partial(self._propose, round, previous), run_state.spec.least))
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
        self._announcer.tell_of_others(previous, record)

    def _open(self, round_keys: RoundKeys, number: int) -> "CoordinatorRound":
        return CoordinatorRound(self.run_state, round_keys, number)

    def _with_metrics(self, record: Record) -> Record:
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

    def _recipe(self, digest: str) -> CodecSpec:
        return CodecSpec.decode(self.connection.await_object(f"recipe/{digest}"))

    def _averager(self, fragment: int | None, order: AveragingRequest) -> Averager:
        if (fragment, order.recipe) not in self._averagers:
            self._averagers[fragment, order.recipe] = self._averager_for(self._recipe(order.recipe))
        return self._averagers[fragment, order.recipe]


class CoordinatorRound(RoundArrivals):
    """A round as its coordinator sees it. It fetches only heads, until one of them has an order.

    Attributes:
        order: that of the longest-serving member that has given one.
        averager: the one that has judged its payloads.
    """

    def __init__(self, run_state: RunState, round_keys: RoundKeys, coordinator: int) -> None:
        super().__init__(run_state, round_keys, None, lambda: None)
        self.coordinator = coordinator
        self.averager: Averager | None = None
        self._habits = defaultdict(Habit)  # sites look into a bucket by habit, and two habits would lengthen each other
        self._senior: Contribution | None = None
        self._stock: tuple[list[Contribution], dict[int, Payload]] | None = None
        self.order: AveragingRequest | None = None

    @property
    def _pattern(self) -> Contribution | None:
        """The head of the longest-serving member that has come. As without a coordinator, it stays if two do not fit."""
        return self._senior

    def _is_closed(self) -> bool:
        return self._is_over or self._run_state.newest.number >= self.round_keys.number

    def run(self, terms: Terms) -> Record | None:
        """Returns when the round has closed or was ended, with this coordinator's proposal if it has come to one."""
        self._terms, connection, proposal = terms, self._connection, None
        try:
            if connection.store.bills_requests:  # one look stands for all, until the first upload shows
                self._expect(terms.previous.members[:1])
                connection.wait_for(lambda: self._is_closed() or self._senior is not None, connection.timeouts.heartbeat)
            self._expect([*terms.previous.members, *self._run_state.present])
            self._wait_for(lambda: self.order is not None)
            if not self._is_closed():
                connection.spawn(self._send_heartbeats)
                self._set_deadline()
                seen = {worker: self._signs(worker) for worker in terms.previous.members}
                self._wait_for(self._has_stock, lambda: self._listen_to(seen))
            if self._stock is not None:
                proposal = terms.propose(*self._stock)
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

    def _has_stock(self) -> bool:
        """Takes stock as soon as the round may close. A head that comes later changes nothing."""
        if self._stock is None and self.order is not None and self._has_enough() and self._whole():
            self._stock = self._take_stock()
        return self._stock is not None

    def _wait_for(self, condition: Callable[[], bool], after_a_heartbeat: Callable[[], None] = lambda: None) -> None:
        """Also looks for workers that are no members, if the round is open for long. One of them may be all that is left."""
        while not self._wait_a_heartbeat_for(lambda: self._is_closed() or condition()):
            after_a_heartbeat()
            self._expect(self._run_state.living)

    def _take_head(self, worker: int, head: Contribution) -> None:
        with self._connection.changed:
            super()._take_head(worker, head)
            if self._stock is not None:
                return
            by_seniority = [each for each in (*self._terms.previous.members, *self._uploads) if each in self._uploads]
            heads = {each: said for each in by_seniority if (said := self._uploads[each].head) is not None}
            self._senior = self._pattern_among(list(heads.values()))
            fitting = {sender: head for sender, head in heads.items() if self._fits(head)}
            orders = [each.order for each in fitting.values() if each.order is not None]
            self.order = self._order_among(orders) if orders else None
            for sender, part in fitting.items() if self.order else ():
                if self._uploads[sender].transfer is None and part.size > INLINE_BYTES:
                    self._fetch_payload(sender, part.size, len(self._uploads))

    def _pattern_among(self, heads: Sequence[Contribution]) -> Contribution:
        return heads[0]

    def _order_among(self, orders: Sequence[AveragingRequest]) -> AveragingRequest:
        return orders[0]

    def _send_heartbeats(self) -> None:
        """Is silent if it cannot read the payloads of those who wait for it. They then close the round themselves."""

        def content() -> bytes | None:
            uploads = [each for each in list(self._uploads.values()) if each.transfer or each.has_all_pieces]
            return b"" if any(each.head and each.head.order and not each.failed for each in uploads) else None

        send_heartbeats(self._connection, self.round_keys.folder, heartbeat_name_of(self.coordinator), self._is_closed, content)
