"""The rendezvous before gloo connects the workers. It uses the launcher's key-value store, which all of them can reach.

There the workers see who is missing, choose the interface that leads to the other hosts, and test that they reach each other on
it. `start.py` does this for disttrain's own runs, and :func:`prepare_gloo` for a user's script. The first host serves the store.
"""

import hashlib
import json
import os
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch.distributed as dist
from torch.distributed import ProcessGroup

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.worlds.process import waiting
from disttrain.worlds.process.key_value_stores import PrefixStore, Store, TCPStore, default_store
from disttrain.worlds.process.network import (
    GLOO,
    NCCL,
    NetworkRoute,
    exactly,
    interface_of,
    let_gloo_use,
    nccls_other_interface,
    route_to,
)
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.reachability import unreachable
from disttrain.worlds.process_groups import make_room_for_peers
from disttrain.worlds.torch_world import timeout_of

FIRST_PAUSE_SECONDS = 0.002
LONGEST_PAUSE_SECONDS = 0.25
"""The pause between two polls of the store grows from the first to the longest."""
REFUSAL_TIMEOUT_SECONDS = 5.0
"""How long a worker that is about to fail waits for the others to learn the reason."""
MEETING = timedelta(minutes=30)
"""The timeout of a rendezvous if none is configured: torch's own default."""
_meetings = Counter[tuple[int, ...]]()
"""The number of rendezvous that this process has had with each set of ranks."""


class Rendezvous:
    """Lets the workers ``ranks`` exchange metadata through a store. The constructor returns when all of them are there.

    All of these workers must make the same calls in the same order.

    Attributes:
        store: a part of the store that no earlier start has written to. torchrun keeps its store when it restarts workers.
    """

    def __init__(self, store: Store, rank: int, ranks: Sequence[int], timeout: timedelta) -> None:
        self._rank = rank
        self._ranks = tuple(ranks)
        self._timeout_seconds = timeout.total_seconds()
        self._gatherings = 0
        self._token = b""
        _meetings[self._ranks] += 1
        # The handshake uses a prefix that a restart would use again. It agrees on a random `_token`, which is the prefix
        # afterwards.
        self.store = PrefixStore(f"disttrain/{hash(self._ranks)}/{_meetings[self._ranks]}", store)
        self.store.set(f"here/{rank}", secrets.token_hex(8))
        self._wait(self._missing_from_handshake)
        self.store = PrefixStore(f"disttrain/{self._token.decode()}", store)

    def gather(self, metadata: dict[str, Any]) -> list[dict[str, Any]]:
        """Returns every worker's metadata, in the order of the ranks. It is sent as JSON."""
        self._gatherings += 1
        topic = f"facts {self._gatherings}"
        self.store.set(f"{topic}/{self._rank}", json.dumps(metadata))
        self._wait(partial(self._missing_on, topic))
        return [json.loads(text) for text in self.store.multi_get(self._keys(topic))]

    def refuse(self, reason: str) -> UserError:
        """Returns the error for all workers to raise, after a short barrier: the store may end when one worker exits."""
        self._timeout_seconds = REFUSAL_TIMEOUT_SECONDS
        with suppress(RuntimeError):  # a worker has left
            self.gather({"fault": reason})
        return UserError(reason)

    def _missing_from_handshake(self) -> Iterable[int] | None:
        """Returns the workers that have not confirmed the hash of everybody's random number, or None if all have.

        Keys that an earlier start has left in the store never match that hash.
        """
        absent = self._missing_on("here")
        if absent is not None:
            return absent
        random_numbers = b"".join(self.store.multi_get(self._keys("here")))
        self._token = hashlib.sha256(random_numbers).hexdigest()[:16].encode()
        self.store.set(f"seen/{self._rank}", self._token.decode())
        absent = self._missing_on("seen")
        if absent is not None:
            return absent
        tokens = self.store.multi_get(self._keys("seen"))
        unconfirmed = [rank for rank, token in zip(self._ranks, tokens, strict=True) if token != self._token]
        return unconfirmed if unconfirmed else None

    def _missing_on(self, topic: str) -> Iterable[int] | None:
        """Returns the workers that have not written on a topic, or None if all have. The iterator looks them up lazily."""
        if self.store.check(self._keys(topic)):
            return None
        return (rank for rank in self._ranks if not self.store.check([f"{topic}/{rank}"]))

    def _keys(self, topic: str) -> list[str]:
        return [f"{topic}/{rank}" for rank in self._ranks]

    def _wait(self, missing: Callable[[], Iterable[int] | None]) -> None:
        """Polls until nobody is missing. The store's own ``wait`` could not say for whom it waits."""
        start = time.monotonic()
        has_warned = False
        while (absent := missing()) is not None:
            waited = time.monotonic() - start
            if waited > self._timeout_seconds:
                raise RuntimeError(f"Timed out waiting {waited:.0f} s for {waiting.names(absent)} to start")
            if waited > waiting.WARN_AFTER_SECONDS and not has_warned:
                who = waiting.names(absent)
                limit = self._timeout_seconds
                logger.warning(f"worker {self._rank} has waited {waited:.0f} s for {who} to start; it gives up after {limit:g} s")
                has_warned = True
            time.sleep(min(LONGEST_PAUSE_SECONDS, max(FIRST_PAUSE_SECONDS, waited / 20)))


def launcher_rendezvous(info: RankInfo, timeout: timedelta) -> Rendezvous:
    """Meets all workers in the store that the environment names. Worker 0 serves it if the launcher does not."""
    host = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    serves = info.rank == 0 and not _launcher_serves()
    if serves:
        make_room_for_peers(info.world_size)
    advice = "is it running, and does its firewall let that port through?"
    late = f"worker {info.rank} has waited {waiting.WARN_AFTER_SECONDS:g} s for the first host at {host}, port {port}: {advice}"
    reminder = threading.Timer(waiting.WARN_AFTER_SECONDS, logger.warning, [late])
    reminder.start()
    try:
        store = TCPStore(host, port, is_master=serves, timeout=timeout, wait_for_workers=False, multi_tenant=True)
    finally:
        reminder.cancel()
    return Rendezvous(store, info.rank, range(info.world_size), timeout)


def _launcher_serves() -> bool:
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def connect_hosts(rendezvous: Rendezvous) -> None:
    """Makes gloo and nccl listen where the other hosts reach this one, unless the user has named an interface.

    nccl would otherwise choose by the interfaces' names, whatever the route. An interface that the user has named for one of
    the two serves both: a host's name often leads to a slow network for management.

    If a host cannot reach another one, or has another release of disttrain, all workers raise a UserError.
    """
    first_host = _host_of(rendezvous.store)
    own = route_to(first_host) if first_host else None
    everybody = rendezvous.gather({"host": socket.gethostname(), "route": own, "release": disttrain.__version__})
    _refuse_other_releases(rendezvous, everybody)
    routes = [NetworkRoute(*worker["route"]) for worker in everybody if worker["route"]]
    one_host = len({worker["host"] for worker in everybody}) == 1
    address = own_address(own, routes, one_host)
    of_nccl = None if GLOO in os.environ else nccls_other_interface(address)  # before let_gloo_use() sets that variable
    if address is not None:
        let_gloo_use(address)
    _follow_nccl(rendezvous, of_nccl)
    fault = unreachable(rendezvous.gather, os.environ.get(GLOO))
    if fault:
        raise rendezvous.refuse(fault)
    interface = None if address is None else interface_of(address)
    if interface:
        os.environ.setdefault(NCCL, exactly(os.environ.get(GLOO) or interface))


def _refuse_other_releases(rendezvous: Rendezvous, everybody: Sequence[dict[str, Any]]) -> None:
    """Compares the releases after the first exchange, because any later one may differ between them."""
    releases = [worker.get("release", "0.4.0 or earlier") for worker in everybody]
    other = next((number for number, release in enumerate(releases) if release != releases[0]), None)
    if other is None:
        return
    both = ", ".join(f"{releases[number]} on {everybody[number]['host']}" for number in (0, other))
    reason = f"workers 0 and {other} differ in disttrain: {both}. Install the same version on every host"
    raise rendezvous.refuse(reason)


def _follow_nccl(rendezvous: Rendezvous, interface: str | None) -> None:
    """Moves gloo to nccl's ``interface``, if all hosts reach each other then. With None, this worker keeps its own."""
    if not any(worker["interface"] for worker in rendezvous.gather({"interface": interface})):
        return
    fault = unreachable(rendezvous.gather, interface or os.environ.get(GLOO))
    if interface is None:  # only now, because all workers must take part in the test
        return
    if not fault:
        os.environ[GLOO] = interface
    elif os.environ.get("LOCAL_RANK", "0") == "0":
        logger.warning(f"{NCCL} selects {interface}, but gloo uses the route to the first host, because {fault}")


def own_address(own: NetworkRoute | None, routes: Sequence[NetworkRoute], one_host: bool) -> str | None:
    """Returns this host's address towards the others, from its ``own`` route to the first host and all ``routes``, or None.

    The first host learns nothing from its own route, because its name may resolve to the loopback or to a bridge. It takes the
    address at which another host has reached it. If it does not have that address, as in a cloud, it takes its route back.
    """
    if own is None:
        return None
    if not own.is_local:
        return own.source
    remote = next((route for route in routes if not route.is_local), None)
    if remote is None:
        return "127.0.0.1" if one_host else None
    if interface_of(remote.target):
        return remote.target
    back = route_to(remote.source)
    return None if back is None else back.source


def _host_of(store: Store) -> str | None:
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return store.host if isinstance(store, TCPStore) else os.environ.get("MASTER_ADDR")


def prepare_gloo(group: ProcessGroup | None = None) -> None:
    """Selects the network interface to the other hosts, in a script that makes its own process group. All workers must call it.

    If the group has connected the workers by gloo already, gloo's choice works, and stays. Before there is a group, the workers
    can meet only in torchrun's store; under other launchers, nothing happens then.

    Args:
        group: the workers' process group; None for the default group, or if there is none yet.

    Raises:
        UserError: on all workers, if a host cannot reach another one.
    """
    if dist.is_initialized():
        group = group or dist.group.WORLD
        assert group is not None
        if "cpu:gloo" not in dist.get_backend_config(group):
            ranks = dist.get_process_group_ranks(group)
            connect_hosts(Rendezvous(default_store(), dist.get_rank(), ranks, timeout_of(group) or MEETING))
    else:
        connect_launched_hosts(None)


def connect_launched_hosts(timeout: timedelta | None) -> None:
    """Selects the interface before the program makes its process group, which will get the ``timeout``.

    A shorter timeout than the usual one does not count, because nccl makes a group without waiting for the other workers.
    """
    if _launcher_serves():
        info = RankInfo.from_environment()
        if not info.one_host:
            connect_hosts(launcher_rendezvous(info, max(MEETING, timeout or MEETING)))
