"""Logs for whom a worker waits, once it has waited for ten seconds. Nothing is sent while nobody waits long.

A collective does not show who is missing. So each worker that has waited for a while increments a counter in the launcher's
store. Workers whose counters stand still are not waiting, or cannot reach the store: the others wait for them.
"""

import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from weakref import ref

import torch.distributed as dist

from disttrain.core.log import logger
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.key_value_stores import PrefixStore, default_store

WARN_AFTER_SECONDS = 10.0
"""The length of a wait after which a worker logs a warning."""
POLLS = 10
"""The watcher's polls within that time. Once a wait has lasted half of that time, each poll increments the counter."""
QUIET_SECONDS = 60.0
"""The same warning is repeated after this time, then after twice as long, and so on: on a thin link, every round may be slow."""
MOST_NAMED = 4


def names(ranks: Iterable[int], hosts: Mapping[int, str] | None = None) -> str:
    """Names workers, such as ``worker 1 on b, worker 2 on c``."""
    named = [f"worker {rank} on {hosts[rank]}" if hosts and rank in hosts else f"worker {rank}" for rank in ranks]
    more = f" and {len(named) - MOST_NAMED} more" if len(named) > MOST_NAMED else ""
    return ", ".join(named[:MOST_NAMED]) + more or "the others"


class WaitWatch:
    """A watchdog that warns of a world's long waits. ``hosts`` are the workers' hosts, by their ranks.

    A daemon thread polls ``Traffic.seconds_waiting`` and logs, until the world is gone. Calls to the store may hang, so they run
    in a second, short-lived thread, of which at most one exists. Only that thread writes the counters, so there is no lock.
    """

    def __init__(self, world: TorchWorld, hosts: Iterable[str]) -> None:
        self._traffic = ref(world.traffic)
        self._rank = dist.get_rank()
        self._hosts = dict(zip(dist.get_process_group_ranks(world.group), hosts, strict=True))
        self._limit = "" if world.timeout is None else f"; it gives up after {world.timeout.total_seconds():g} s"
        self._store = PrefixStore("disttrain/waits", default_store())
        self._has_own_connection = False
        self._poller: threading.Thread | None = None
        self._counters: dict[int, bytes] = {}
        self._changed_at: dict[int, float] = {}
        self._times_warned = Counter[str]()
        self._quiet_until: dict[str, float] = {}
        threading.Thread(target=self._watch, name="waiting", daemon=True).start()

    def _watch(self) -> None:
        while (waited := self._waited()) is not None:
            if waited >= WARN_AFTER_SECONDS:
                self._warn(waited)
            if waited >= WARN_AFTER_SECONDS / 2 and not (self._poller and self._poller.is_alive()):
                self._poller = threading.Thread(target=self._poll_store, daemon=True)  # it hangs if the first host is cut off
                self._poller.start()
            time.sleep(WARN_AFTER_SECONDS / POLLS)

    def _waited(self) -> float | None:
        traffic = self._traffic()
        return traffic.seconds_waiting() if traffic is not None and dist.is_initialized() else None

    def _poll_store(self) -> None:
        """Increments this worker's counter, and notes whose counters have changed."""
        with suppress(RuntimeError):  # the store is lost, so this worker's own counter stands still
            if not self._has_own_connection:  # the shared one is busy while torch connects a new group
                self._store = self._store.clone()  # type: ignore[attr-defined]
                self._has_own_connection = True
            self._store.add(str(self._rank), 1)
            keys = [str(rank) for rank in self._hosts]
            if not self._counters and not self._store.check(keys):
                for key in keys:
                    self._store.add(key, 0)  # otherwise reading would wait for it
            for rank, number in zip(self._hosts, self._store.multi_get(keys), strict=True):
                if self._counters.setdefault(rank, number) != number:
                    self._counters[rank] = number
                    self._changed_at[rank] = time.monotonic()

    def _reason(self) -> str:
        lately = time.monotonic() - 3 * WARN_AFTER_SECONDS / POLLS
        still = [rank for rank in self._hosts if self._changed_at.get(rank, lately) <= lately]
        if self._rank in still:
            first = min(rank for rank in self._hosts if rank != self._rank)
            return f"{names([first], self._hosts)}: the first host does not answer, so the link to it is down or full"
        if still:
            return f"{names(still, self._hosts)}: slow, stuck, or cut off"
        others = [rank for rank in self._hosts if rank != self._rank]
        return f"{names(others, self._hosts)}: all workers wait, so the network is slow, or they make different exchanges"

    def _warn(self, waited: float) -> None:
        reason, now = self._reason(), time.monotonic()
        if now >= self._quiet_until.get(reason, now):
            logger.warning(f"worker {self._rank} has waited {waited:.0f} s for {reason}{self._limit}")
            self._quiet_until[reason] = now + QUIET_SECONDS * 2 ** self._times_warned[reason]
            self._times_warned[reason] += 1
