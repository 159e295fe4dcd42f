"""An open round at the owner: it calls a cohort of the present sites, and waits for the quorum and the deadline.

A round without its quorum stays open. It draws a new cohort without the sites that have failed, and calls sites that arrive.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from disttrain.core.log import logger
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.arrivals import LifeSigns, RoundArrivals
from disttrain.hub.protocol.connection import POLLS_PER_SILENCE
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import Contribution, Record
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.round_keys import ClosingTerms, RoundKeys
from disttrain.hub.protocol.run_state import RunState


def present(previous: Record, notices: Notices) -> list[int]:
    """Returns the members, and the workers that have become ready since, unless they have ended or were replaced."""
    ended = {each.worker for each in notices if each.kind in ("gone", "done")} | {each.replaces for each in notices}
    ready = (each.worker for each in notices.since(previous.notices).values() if each.kind == "ready" and each.worker is not None)
    return [worker for worker in dict.fromkeys([*previous.members, *ready]) if worker not in ended]


@dataclass(frozen=True)
class CallPolicy:
    """The limits of a federated round, and the owner's callbacks that draw and call its cohort."""

    step: int
    quorum: int
    seconds: float
    """The time from the call to the deadline."""
    most_bytes: int
    draw: Callable[[Sequence[int]], list[int]]
    """Returns the cohort, given the workers that can be asked."""
    call: Callable[[Sequence[int]], None]
    on_notices: Callable[[], None]


class OpenRound(RoundArrivals):
    """Collects the replies to one round. ``asked`` has the workers that it has called.

    The owner's main thread calls :meth:`run`, in which all callbacks run. ``RoundArrivals`` describes the background threads.
    """

    def __init__(self, run_state: RunState, round_keys: RoundKeys, previous: Record, policy: CallPolicy) -> None:
        super().__init__(run_state, round_keys, None, lambda: None)
        self._terms = ClosingTerms(previous, lambda parts, payloads: previous)
        self._policy = policy
        self._seen: dict[int, LifeSigns] = {}
        self._has_logged_wait = False
        self.asked: list[int] = []

    def run(self) -> Mapping[int, tuple[Contribution, Payload]]:
        """Returns the replies by worker, one for each site. They lack the quorum only if the run is to stop."""
        connection, clock = self._connection, self._connection.clock
        try:
            self._ask_more()
            deadline = clock.monotonic() + self._policy.seconds
            while not self._may_close():
                self._policy.on_notices()
                if self._is_short():
                    self._ask_more()
                if not self._await_news(connection.timeouts.heartbeat if self._is_overdue else deadline - clock.monotonic()):
                    self._monitor(self._seen)
                self._is_overdue = clock.monotonic() >= deadline
            self.late = self._missing()
            return {worker: (head, self._uploads[worker].payload) for worker, head in self._complete_heads().items()}
        finally:
            self.end()

    @property
    def silent(self) -> list[int]:
        return [
            worker
            for worker in self.asked
            if self._uploads[worker].quiet_polls >= POLLS_PER_SILENCE and not self._is_complete(worker)
        ]

    def _await_news(self, seconds: float) -> bool:
        known, seconds = len(self._run_state.notices), min(max(seconds, 0.0), self._connection.timeouts.heartbeat)
        return self._connection.wait_for(lambda: self._may_close() or len(self._run_state.notices) > known, seconds)

    def _may_close(self) -> bool:
        is_enough = (
            len(self._complete_heads()) >= self._policy.quorum or rules.stop_requester(self._run_state.notices) is not None
        )
        return self._run_state.is_over or (is_enough and (self._is_overdue or not self._missing()))

    def _is_short(self) -> bool:
        return len(self._complete_heads().keys() | self._missing()) < self._policy.quorum

    def _ask_more(self) -> None:
        there = present(self._terms.previous, self._run_state.notices)
        able = [worker for worker in there if worker not in self._uploads or self._is_complete(worker) or self._may_come(worker)]
        if new := [worker for worker in self._policy.draw(able) if worker not in self.asked]:
            self._expect(new)
            self.asked = [*self.asked, *new]
            self._seen |= {worker: self._life_signs(worker) for worker in new}
            self._policy.call(self.asked)
        if self._is_short() and not self._has_logged_wait:
            self._has_logged_wait = True
            logger.info(f"round {self._policy.step} needs {self._policy.quorum} of the sites, and waits until they are there")

    @property
    def _reference(self) -> None:
        """None, because replies differ in size."""

    def _fits(self, part: Contribution) -> bool:
        return (part.step, part.late, part.inline) == (self._policy.step, 0, b"") and 0 < part.size <= self._policy.most_bytes

    def _is_complete(self, worker: int) -> bool:
        return self._uploads[worker].transfer is not None and super()._is_complete(worker)

    def _complete_heads(self) -> dict[int, Contribution]:
        """Returns one reply for each site, although a restarted site may have sent two. A revoked site's reply does not count."""
        store, site_slots = self._connection.store, self._run_state.site_slots
        assert isinstance(store, PrivateStore)
        revoked = store.revoked_workers(self._connection.folder)
        by_site = {
            site_slots[worker].name: (worker, head) for worker, head in super()._complete_heads().items() if worker not in revoked
        }
        return dict(by_site.values())

    def _missing(self) -> list[int]:
        there = present(self._terms.previous, self._run_state.notices)
        return [worker for worker in self.asked if worker in there and not self._is_complete(worker) and self._may_come(worker)]

    def _fetch_head(self, worker: int) -> None:
        super()._fetch_head(worker)
        with self._connection.changed:
            if (head := self._uploads[worker].head) is not None and self._fits(head):
                self._fetch_payload(worker, head.size, len(self._uploads))
