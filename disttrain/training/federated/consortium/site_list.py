"""The owner's list of sites, and its wait for them before a log's first round."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TypeVar

from disttrain.core.log import logger
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.messages import WireMessage
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.base import Damaged, Refused
from disttrain.training.federated.consortium.messages import ModelSpec, SiteOffer, own_folder
from disttrain.training.federated.consortium.open_round import present

DISAGREE = "have unlike models, and the run begins only when most have the same: end those that are wrong, and start them again"
Message = TypeVar("Message", bound=WireMessage)


class SiteList:
    """The sites of a federated run. A site's index in ``names`` is its number as a client."""

    def __init__(self, run_state: RunState) -> None:
        self._run_state, self._connection = run_state, run_state.connection
        self.names: list[str] = []
        self._misfits: set[int] = set()  # workers with another model, which are about to leave

    @property
    def is_to_stop(self) -> bool:
        return self._run_state.is_over or rules.stop_requester(self._run_state.notices) is not None

    def name_of(self, worker: int) -> str:
        return self._run_state.site_slots[worker].name

    def client_of(self, worker: int) -> int:
        return self.names.index(self.name_of(worker))

    def admit(self, workers: Sequence[int]) -> None:
        self.names += sorted({self.name_of(worker) for worker in workers if worker not in self._misfits} - {*self.names})

    def read(self, kind: type[Message], worker: int, name: str) -> Message | None:
        """Returns an object in a worker's own folder; None if it is missing or malformed."""
        return self.read_object(kind, own_folder(worker) + name)

    def read_object(self, kind: type[Message], name: str) -> Message | None:
        """Returns an object that a worker has written for the owner; None if it is missing or malformed."""
        with suppress(Damaged, Refused):
            data = self._connection.get(name, may_be_damaged=True)
            return None if data is None else kind.decode(data)
        return None

    def await_offer(self, wanted: int) -> SiteOffer | None:
        """Waits for ``wanted`` sites, most of which have one model. Returns their offer, or None if the run is stopped.

        A tie is not decided, because the run could never change its model, and the wrong site may be the earlier one.
        """
        while offers := self._await_sites(wanted, lambda offer: True):
            key, count = Counter(each.model_key for each in offers.values()).most_common(1)[0]
            if 2 * count > len(offers):
                return Counter(each for each in offers.values() if each.model_key == key).most_common(1)[0][0]
            logger.warning(f"the sites {', '.join(map(self.name_of, offers))} {DISAGREE}")
            self._await_other_offers(offers)
        return None

    def await_founders(self, wanted: int, spec: ModelSpec) -> bool:
        """Waits for ``wanted`` sites that have the run's model. Returns False if the run is stopped."""
        for worker, offer in self._offers().items():
            if spec.misfit(offer):
                logger.warning(f"site {self.name_of(worker)} has another model than the run, and is refused")
        founders = self._await_sites(wanted, lambda offer: not spec.misfit(offer))
        self._misfits = {worker for worker, offer in self._offers().items() if spec.misfit(offer)}
        self.names = sorted(map(self.name_of, list(founders)[:wanted]))
        return bool(founders)

    def fitting(self, spec: ModelSpec) -> list[int]:
        """Returns the present workers that have the run's model, in the order of their names."""
        return sorted((worker for worker, offer in self._offers().items() if not spec.misfit(offer)), key=self.name_of)

    def _await_sites(self, wanted: int, counts: Callable[[SiteOffer], bool]) -> dict[int, SiteOffer]:
        while not self.is_to_stop:
            everybody = self._offers()
            offers = {worker: offer for worker, offer in everybody.items() if counts(offer)}
            if len(offers) >= wanted:
                return offers
            logger.info(f"waiting for {wanted} sites; so far: {', '.join(map(self.name_of, offers)) or 'none'}")
            self._await_other_offers(everybody)
        return {}

    def _await_other_offers(self, known: dict[int, SiteOffer]) -> None:
        self._connection.wait_for(lambda: self.is_to_stop or self._offers() != known)

    def await_return(self, names: Collection[str]) -> None:
        """Waits for the sites ``names``, so that the first one back does not go on alone. The rest get ``timeouts.stuck``."""
        clock, seconds = self._connection.clock, self._connection.timeouts.stuck
        deadline, logged = math.inf, None
        while not self.is_to_stop and clock.monotonic() < deadline:
            known = len(self._run_state.notices)
            there = {*map(self.name_of, self._offers())}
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

    def _offers(self) -> dict[int, SiteOffer]:
        return offers_in(self._run_state)


def offers_in(run_state: RunState) -> dict[int, SiteOffer]:
    """Returns the offers of the present workers, in the order in which they came."""
    notices, offers = run_state.notices, {}
    there = present(run_state.newest, notices)
    for each in notices:
        if each.kind == "ready" and each.worker is not None and each.worker in there:
            with suppress(Refused):
                offers[each.worker] = SiteOffer.decode(each.text.encode())
    return offers
