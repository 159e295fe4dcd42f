"""An open round at the owner: it asks a cohort of those who are there, and closes by the quorum and the deadline.

A round without its quorum stays open. It draws again without those who have failed, and asks whoever comes.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from disttrain.core.log import logger
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.arrivals import RoundArrivals, Signs
from disttrain.hub.protocol.connection import POLLS_PER_SILENCE
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import Contribution, Record
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.round_keys import RoundKeys, Terms
from disttrain.hub.protocol.run_state import RunState


def present(previous: Record, notices: Notices) -> list[int]:
    """Returns the members, and the workers that have become ready since, unless they have ended or were replaced."""
    ended = {each.worker for each in notices if each.kind in ("gone", "done")} | {each.replaces for each in notices}
    ready = (each.worker for each in notices.since(previous.notices).values() if each.kind == "ready" and each.worker is not None)
    return [worker for worker in dict.fromkeys([*previous.members, *ready]) if worker not in ended]


@dataclass(frozen=True)
class Calling:
    """The terms of a round."""

    step: int
    quorum: int
    seconds: float
    """From the call to the deadline."""
    most_bytes: int
    draw: Callable[[Sequence[int]], list[int]]
    """Returns the cohort, given the workers that can be asked."""
    call: Callable[[Sequence[int]], None]
    on_notices: Callable[[], None]


class OpenRound(RoundArrivals):
    """``asked`` are the workers that it has called."""

    def __init__(self, run_state: RunState, round_keys: RoundKeys, previous: Record, calling: Calling) -> None:
        super().__init__(run_state, round_keys, None, lambda: None)
        self._terms = Terms(previous, lambda parts, payloads: previous)
        self._calling = calling
        self._seen: dict[int, Signs] = {}
        self._has_told = False
        self.asked: list[int] = []

    def run(self) -> Mapping[int, tuple[Contribution, Payload]]:
        """Returns the replies by worker, one for each site. They lack the quorum only if the run is to stop."""
        connection, clock = self._connection, self._connection.clock
        try:
            self._ask_more()
            deadline = clock.monotonic() + self._calling.seconds
            while not self._may_close():
                self._calling.on_notices()
                if self._is_short():
                    self._ask_more()
                if not self._await_news(connection.timeouts.heartbeat if self._is_overdue else deadline - clock.monotonic()):
                    self._listen_to(self._seen)
                self._is_overdue = clock.monotonic() >= deadline
            self.late = self._missing()
            return {worker: (head, self._uploads[worker].payload) for worker, head in self._whole().items()}
        finally:
            self.end()

    @property
    def silent(self) -> list[int]:
        return [
            worker
            for worker in self.asked
            if self._uploads[worker].quiet_looks >= POLLS_PER_SILENCE and not self._is_whole(worker)
        ]

    def _await_news(self, seconds: float) -> bool:
        known, seconds = len(self._run_state.notices), min(max(seconds, 0.0), self._connection.timeouts.heartbeat)
        return self._connection.wait_for(lambda: self._may_close() or len(self._run_state.notices) > known, seconds)

    def _may_close(self) -> bool:
        is_enough = len(self._whole()) >= self._calling.quorum or rules.stopper(self._run_state.notices) is not None
        return self._run_state.is_over or (is_enough and (self._is_overdue or not self._missing()))

    def _is_short(self) -> bool:
        return len(self._whole().keys() | self._missing()) < self._calling.quorum

    def _ask_more(self) -> None:
        there = present(self._terms.previous, self._run_state.notices)
        able = [worker for worker in there if worker not in self._uploads or self._is_whole(worker) or self._may_come(worker)]
        if new := [worker for worker in self._calling.draw(able) if worker not in self.asked]:
            self._expect(new)
            self.asked = [*self.asked, *new]
            self._seen |= {worker: self._signs(worker) for worker in new}
            self._calling.call(self.asked)
        if self._is_short() and not self._has_told:
            self._has_told = True
            logger.info(f"round {self._calling.step} needs {self._calling.quorum} of the sites, and waits until they are there")

    @property
    def _pattern(self) -> None:
        """Replies differ in size."""

    def _fits(self, part: Contribution) -> bool:
        return (part.step, part.late, part.inline) == (self._calling.step, 0, b"") and 0 < part.size <= self._calling.most_bytes

    def _is_whole(self, worker: int) -> bool:
        return self._uploads[worker].transfer is not None and super()._is_whole(worker)

    def _whole(self) -> dict[int, Contribution]:
        """A site that was started again may have sent two replies. A revoked site's reply does not count."""
        store, site_slots = self._connection.store, self._run_state.site_slots
        assert isinstance(store, PrivateStore)
        revoked = store.revoked_workers(self._connection.folder)
        by_site = {site_slots[worker].name: (worker, head) for worker, head in super()._whole().items() if worker not in revoked}
        return dict(by_site.values())

    def _missing(self) -> list[int]:
        there = present(self._terms.previous, self._run_state.notices)
        return [worker for worker in self.asked if worker in there and not self._is_whole(worker) and self._may_come(worker)]

    def _fetch_head(self, worker: int) -> None:
        super()._fetch_head(worker)
        with self._connection.changed:
            if (head := self._uploads[worker].head) is not None and self._fits(head):
                self._fetch_payload(worker, head.size, len(self._uploads))
