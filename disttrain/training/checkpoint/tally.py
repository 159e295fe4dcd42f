"""Lets the workers of a fixed run tell each other whether they have saved their parts of a checkpoint.

They write to the launcher's key-value store, and make no collective. So a worker need not wait for a slow disk, and a strategy
that exchanges nothing can save too.
"""

import socket
import time
from contextlib import suppress
from typing import NamedTuple

from disttrain.core.older_torch import with_its_own_connection
from disttrain.training.checkpoint.store import KeepsWaiting
from disttrain.worlds.process.key_value_stores import PrefixStore, Store, default_store

SAVED = "saved"
POLL_SECONDS = 0.02


class SavingOutcome(NamedTuple):
    counts: bool
    """Whether all workers are known to have saved."""
    faults: list[str]
    """The troubles of other workers, each with its worker and host."""
    silent: list[str]
    """The label of the first worker that has not reported in time, if there is one."""


class Tally:
    """One worker's side. A checkpoint goes by its ``name``, which differs in every start. Only one thread may use it."""

    def __init__(self, rank: int, num_workers: int) -> None:
        self._rank, self._num_workers = rank, num_workers
        shared = PrefixStore("disttrain/checkpoints", default_store())
        # The shared connection is busy while torch connects a new group. Cloned later, it would wait for a dead launcher.
        self._store: Store = with_its_own_connection(shared)
        self.label = f"worker {rank} on {socket.gethostname()}"
        self._store.set(f"label of {rank}", self.label)

    def report(self, name: str, fault: str) -> None:
        """Says that this worker has saved, or why it has not."""
        with suppress(RuntimeError):  # the first host has ended, and nobody asks any more
            self._store.set(f"{name}/{self._rank}", f"{self.label}: {fault}" if fault else SAVED)

    def verdict(self, name: str, keeps_waiting: KeepsWaiting) -> SavingOutcome:
        """Waits for the reports of all other workers."""
        keys, started = {rank: f"{name}/{rank}" for rank in range(self._num_workers) if rank != self._rank}, time.monotonic()
        try:
            while not self._store.check(list(keys.values())) and keeps_waiting(time.monotonic() - started):
                time.sleep(POLL_SECONDS)
            silent = [] if self._store.check(list(keys.values())) else [r for r in keys if not self._store.check([keys[r]])]
            answered = [key for rank, key in keys.items() if rank not in silent]
            reports = [each.decode() for each in self._store.multi_get(answered)] if answered else []
            labels = [self._store.get(f"label of {rank}").decode() for rank in silent[:1]]
        except RuntimeError:  # the first host has ended, perhaps just after it has read all reports
            return SavingOutcome(False, [], [])
        faults = [each for each in reports if each != SAVED]
        return SavingOutcome(not (faults or silent), faults, labels)
