"""Logs for whom a worker waits, once it has waited for ten seconds. Nothing is sent while nobody waits long.

A collective does not show who is missing. So each worker that has waited for a while increments a counter in the launcher's
store. Workers whose counters stand still are not waiting, or cannot reach the store: the others wait for them.
`routes/handshake.py` starts a :class:`WaitWatch` when training begins.
"""

import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from weakref import finalize, ref

import torch.distributed as dist

from disttrain.core.log import logger
from disttrain.core.older_torch import with_its_own_connection
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.key_value_stores import PrefixStore, default_store
from disttrain.worlds.traffic import compiling

WARN_AFTER_SECONDS = 10.0
"""The length of a wait after which a worker logs a warning."""
POLLS = 10
"""The watcher's polls within that time. Once a wait has lasted half of that time, each poll increments the counter."""
RECENT_POLLS = 3
"""A counter stands still if it has not changed within this many polls."""
QUIET_SECONDS = 60.0
"""The same warning is repeated after this time, then after twice as long, and so on: on a thin link, every round may be slow."""
MOST_NAMED = 4
"""The maximum number of workers that a warning lists."""
FROZEN = "its host was suspended or overloaded, and the others may have given up on it"


def _recent_seconds() -> float:
    return RECENT_POLLS * WARN_AFTER_SECONDS / POLLS


def names(ranks: Iterable[int], hosts: Mapping[int, str] | None = None) -> str:
    """Names workers, such as ``worker 1 on b, worker 2 on c``."""
    return _listed([f"worker {rank} on {hosts[rank]}" if hosts and rank in hosts else f"worker {rank}" for rank in ranks])


def _listed(named: Sequence[str]) -> str:
    if not named:
        return "the others"
    more = f" and {len(named) - MOST_NAMED} more" if len(named) > MOST_NAMED else ""
    return ", ".join(named[:MOST_NAMED]) + more


class LeadersWorld(TorchWorld):
    """The world of sharded workers' leaders. ``processes`` has the ranks of each worker's processes, in the default group."""

    processes: Sequence[Sequence[int]]


def _labels(world: TorchWorld, hosts: Iterable[str]) -> list[str]:
    """Names each worker of a world. Only a sharded worker's leader has a counter, but any of its processes may hold it up."""
    if not isinstance(world, LeadersWorld):
        return [f"worker {rank} on {host}" for rank, host in zip(dist.get_process_group_ranks(world.group), hosts, strict=True)]
    workers = enumerate(zip(hosts, world.processes, strict=True))
    return [f"worker {number} on {host} ({_ranks_text(ranks)})" for number, (host, ranks) in workers]


def _ranks_text(ranks: Sequence[int]) -> str:
    if len(ranks) == 1:
        return f"rank {ranks[0]}"
    if len(ranks) > 2 and ranks[-1] - ranks[0] == len(ranks) - 1:
        return f"ranks {ranks[0]} to {ranks[-1]}"
    return f"ranks {', '.join(map(str, ranks))}"


class WaitWatch:
    """A watchdog that warns of a world's long waits. ``hosts`` are the workers' hosts, by their ranks.

    A daemon thread polls ``Traffic.seconds_waiting`` and logs, until the world is gone. Calls to the store may hang, so they run
    in a second, short-lived thread, of which at most one exists. Only that thread writes the counters, so there is no lock.
    """

    def __init__(self, world: TorchWorld, hosts: Iterable[str]) -> None:
        self._alive = threading.Lock()  # held until the world is gone; the garbage collector could not safely set an Event
        self._alive.acquire()
        self._traffic = ref(world.traffic)
        finalize(world.traffic, self._alive.release).atexit = False
        self._rank = dist.get_rank()
        self._number = world.rank if isinstance(world, LeadersWorld) else self._rank
        self._labels = dict(zip(dist.get_process_group_ranks(world.group), _labels(world, hosts), strict=True))
        self._limit = "" if world.timeout is None else f"; it gives up after {world.timeout.total_seconds():g} s"
        self._store = PrefixStore("disttrain/waits", default_store())
        self._has_own_connection = False
        self._has_told_of_compiling = False
        self._poller: threading.Thread | None = None
        self._counters: dict[int, bytes] = {}
        self._changed_at: dict[int, float] = {}
        self._times_warned = Counter[str]()
        self._quiet_until: dict[str, float] = {}
        threading.Thread(target=self._watch, name="waiting", daemon=True).start()

    def _watch(self) -> None:
        awake_since = time.monotonic()
        looked_at = awake_since
        while (waited := self._waited()) is not None:
            now = time.monotonic()
            if now - looked_at > _recent_seconds():  # this process was frozen, so its wait says nothing about the others
                awake_since = now
                if min(waited, now - looked_at) >= WARN_AFTER_SECONDS:
                    logger.warning(f"worker {self._number} has stood still for {now - looked_at:.0f} s: {FROZEN}")
            looked_at = now
            if compiling.is_under_way:  # the worker waits for itself, and the others wait for it
                awake_since = now
                self._tell_of_compiling(waited)
            waited = min(waited, now - awake_since)
            if waited >= WARN_AFTER_SECONDS:
                self._warn(waited, now)
            is_polling = self._poller is not None and self._poller.is_alive()
            if waited >= WARN_AFTER_SECONDS / 2 and not is_polling:
                self._poller = threading.Thread(target=self._poll_store, daemon=True)  # it hangs if the first host is cut off
                self._poller.start()
            self._alive.acquire(timeout=WARN_AFTER_SECONDS / POLLS)

    def _tell_of_compiling(self, waited: float) -> None:
        if waited >= WARN_AFTER_SECONDS and not self._has_told_of_compiling:
            self._has_told_of_compiling = True
            logger.info(f"worker {self._number} is compiling its compressor, which later starts on this host need not do")

    def _waited(self) -> float | None:
        """Returns the seconds of the present wait; None once the world is gone."""
        traffic = self._traffic()
        if traffic is None or not dist.is_initialized():
            return None
        return traffic.seconds_waiting()

    def _poll_store(self) -> None:
        """Increments this worker's counter, and notes whose counters have changed."""
        with suppress(RuntimeError):  # the store is lost, so this worker's own counter stands still
            if not self._has_own_connection:  # the shared one is busy while torch connects a new group
                self._store = with_its_own_connection(self._store)
                self._has_own_connection = True
            self._store.add(str(self._rank), 1)
            keys = [str(rank) for rank in self._labels]
            if not self._counters and not self._store.check(keys):
                for key in keys:
                    self._store.add(key, 0)  # otherwise reading would wait for it
            for rank, number in zip(self._labels, self._store.multi_get(keys), strict=True):
                if self._counters.setdefault(rank, number) != number:
                    self._counters[rank] = number
                    self._changed_at[rank] = time.monotonic()

    def _names(self, ranks: Iterable[int]) -> str:
        return _listed([self._labels[rank] for rank in ranks])

    def _reason(self, now: float) -> str:
        """Says for whom this worker waits, and why, judging by the counters that stand still."""
        lately = now - _recent_seconds()
        still = [rank for rank in self._labels if self._changed_at.get(rank, lately) <= lately]
        others = [rank for rank in self._labels if rank != self._rank]
        if self._rank in still:
            return f"{self._names([min(others)])}: the first host does not answer, so the link to it is down or full"
        if still:
            return f"{self._names(still)}: slow, stuck, or cut off"
        return f"{self._names(others)}: all workers wait, so the network is slow, or they make different exchanges"

    def _warn(self, waited: float, now: float) -> None:
        reason = self._reason(now)
        if now >= self._quiet_until.get(reason, now):
            logger.warning(f"worker {self._number} has waited {waited:.0f} s for {reason}{self._limit}")
            self._quiet_until[reason] = now + QUIET_SECONDS * 2 ** self._times_warned[reason]
            self._times_warned[reason] += 1
