"""Notes where one of the host's threads waits for another: for a job from a queue, or for the result of a future."""

import queue
import threading
from concurrent.futures import Future
from typing import Any

from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.trace import Kind

LONGEST_JOB_SECONDS = 600
_REAL_QUEUE, _REAL_SET_RESULT, _REAL_RESULT = queue.SimpleQueue, Future.set_result, Future.result
_change = threading.Condition()
_unfinished: set[object] = set()


class _Jobs:
    """A ``SimpleQueue``. A job counts as finished when the thread that has taken it asks for the next."""

    def __init__(self) -> None:
        self._queue = _REAL_QUEUE()
        self._taken = threading.local()

    def put(self, job: Any) -> None:
        if job is None:  # it only wakes a thread, if there is one
            self._queue.put((None, None))
            return
        mark = RECORDER.mark()
        with _change:
            _unfinished.add(mark)
        self._queue.put((mark, job))

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        with _change:
            _unfinished.discard(getattr(self._taken, "mark", None))
            _change.notify_all()
        mark, job = self._queue.get(block, timeout)
        self._taken.mark = mark
        if mark is not None:
            RECORDER.wait(Kind.WAIT, "a job", [mark])
        return job

    def empty(self) -> bool:
        return self._queue.empty()


def _set_result(future: Future, result: Any) -> None:
    future.mark = RECORDER.mark()
    _REAL_SET_RESULT(future, result)


def _result(future: Future, timeout: float | None = None) -> Any:
    result = _REAL_RESULT(future, timeout)
    RECORDER.wait(Kind.WAIT, "a job's result", [future.mark])
    return result


def await_idle_threads() -> None:
    """Waits until all jobs are recorded, so that each counts for the step that has started it. The trace shows no such wait."""
    with _change:
        if not _change.wait_for(lambda: not _unfinished, LONGEST_JOB_SECONDS):
            raise RuntimeError("a job from a queue has not ended: it may wait for something that only a later step does")


def install() -> None:
    queue.SimpleQueue = _Jobs
    Future.set_result = _set_result
    Future.result = _result
