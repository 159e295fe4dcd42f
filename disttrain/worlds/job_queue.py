"""The queue and the thread in which a lane over gloo runs its jobs."""

import queue
import threading
from collections.abc import Callable

import torch

from disttrain.worlds.in_flight import LaneThread

IDLE_SECONDS = 2.0
"""A lane's thread ends after this time without a job. The next job starts another."""


class JobQueue:
    """Calls functions in order, in one thread that is started on demand. While it waits, it keeps nothing of its lane alive."""

    def __init__(self, name: str, device: torch.device) -> None:
        self._name = name
        self._device = device
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._has_a_thread = False
        self._lock = threading.Lock()  # so that the thread does not end just as a job is added

    def put(self, job: Callable[[], None]) -> None:
        with self._lock:
            self._jobs.put(job)
            if not self._has_a_thread:
                LaneThread(target=self._work, name=self._name, daemon=True).start_on(self._device)
                self._has_a_thread = True

    def stop_waiting(self) -> None:
        """Lets the thread end as soon as it has no job. This takes no lock, so the garbage collector may call it."""
        self._jobs.put(None)

    def _work(self) -> None:
        while self._run_next_job():
            pass

    def _run_next_job(self) -> bool:
        """Returns whether the thread goes on."""
        try:
            job = self._jobs.get(timeout=IDLE_SECONDS)
        except queue.Empty:
            job = None
        if job is None:
            with self._lock:
                self._has_a_thread = not self._jobs.empty()
                return self._has_a_thread
        job()
        return True
