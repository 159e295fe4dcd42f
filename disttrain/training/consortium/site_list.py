"""The owner's list of sites, and its wait for them before a log's first round."""

import math
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress

from disttrain.core.log import logger
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.base import Refused
from disttrain.training.consortium.messages import SiteOffer
from disttrain.training.consortium.open_round import present


class SiteList:
    """The sites of a federated run. A site's index in ``names`` is its number as a client."""

    def __init__(self, run_state: RunState) -> None:
        self._run_state, self._connection = run_state, run_state.connection
        self.names: list[str] = []

    @property
    def is_to_stop(self) -> bool:
        return self._run_state.is_over or rules.stop_requester(self._run_state.notices) is not None

    def name_of(self, worker: int) -> str:
        return self._run_state.site_slots[worker].name

    def client_of(self, worker: int) -> int:
        return self.names.index(self.name_of(worker))

    def admit(self, workers: Sequence[int]) -> None:
        self.names += sorted({self.name_of(worker) for worker in workers} - {*self.names})

    def await_founders(self, wanted: int) -> SiteOffer | None:
        """Waits for ``wanted`` sites, which become the founders unless the run has some.

        Returns their most common task, or None if the run is stopped.
        """
        while len(offers := self._offers()) < wanted:
            logger.info(f"waiting for {wanted} sites; so far: {', '.join(offers) or 'none'}")
            self._connection.wait_for(lambda: self.is_to_stop or self._offers() != offers)
            if self.is_to_stop:
                return None
        self.names = self.names or sorted(list(offers)[:wanted])
        return Counter(offers.values()).most_common(1)[0][0]

    def await_return(self, names: Collection[str]) -> None:
        """Waits for the sites ``names``, so that the first one back does not go on alone. The rest get ``timeouts.stuck``."""
        clock, seconds = self._connection.clock, self._connection.timeouts.stuck
        deadline, logged = math.inf, None
        while not self.is_to_stop and clock.monotonic() < deadline:
            known = len(self._run_state.notices)
            there = self._offers().keys()
            if not (absent := sorted({*names} - there - self._revoked())):
                return
            if there:
                deadline = min(deadline, clock.monotonic() + seconds)
            if logged != (logged := absent):
                logger.info(f"waiting for {', '.join(absent)} to come back; after the first site, for at most {seconds:.0f} s")
            self._await_a_notice(known, min(deadline - clock.monotonic(), seconds))

    def _await_a_notice(self, known: int, seconds: float) -> None:
        self._connection.wait_for(lambda: len(self._run_state.notices) > known, max(0.0, seconds))

    def _revoked(self) -> set[str]:
        store = self._connection.store
        assert isinstance(store, PrivateStore)
        return {site.name for site in store.keyring().members.sites.values()} - {*store.member_names()}

    def _offers(self) -> dict[str, SiteOffer]:
        notices, offers = self._run_state.notices, {}
        there = present(self._run_state.newest, notices)
        for each in notices:
            if each.kind == "ready" and each.worker in there:
                with suppress(Refused):
                    offers[self.name_of(each.worker)] = SiteOffer.decode(each.text.encode())
        return offers
