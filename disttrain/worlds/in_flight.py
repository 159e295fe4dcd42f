"""Runs a lane's jobs in the background, and hands each result to whoever has started the job.

``Lane.start`` of `world.py` returns an :class:`InFlight`. Nobody writes to a job's arguments until its result is taken. If
training stands still for that result, the wait is counted in the worker's ``Traffic``. Over gloo, jobs wait in a
:class:`JobQueue`, which has the lane's thread.
"""

import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait as wait_for
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch

from disttrain.worlds.lane_rules import check_lent, checked_result, tensors_in
from disttrain.worlds.side_stream import SideStream
from disttrain.worlds.traffic import (
    Traffic,
)

IDLE_SECONDS = 2.0
"""A lane's thread ends after this time without a job. The next job starts another."""


class LaneThread(threading.Thread):
    """The thread of a lane. It has a class of its own so that code can tell whether it runs in one."""

    _gpu: int | None = None

    def start_on(self, device: torch.device) -> None:
        """Starts the thread with this current device. It would begin on GPU 0, and open a context there by leaving a stream."""
        if device.type == "cuda":
            self._gpu = torch.cuda.current_device() if device.index is None else device.index
        self.start()

    def run(self) -> None:
        if self._gpu is not None:
            torch.cuda.set_device(self._gpu)
        super().run()


class _Running(threading.local):
    a_job = False
    """Whether this thread is inside a job. With nccl and in simulations, jobs run in the training thread."""


_RUNNING = _Running()


def is_in_the_background() -> bool:
    """Returns whether the caller is a job or a lane's thread, whose waiting is not exposed: training goes on meanwhile."""
    return _RUNNING.a_job or isinstance(threading.current_thread(), LaneThread)


class InFlight:
    """A started job, like a future whose result can be taken once. With ``debug``, it makes the checks of `lane_rules.py`.

    The lane calls :meth:`run` or :meth:`fail`, usually in its own thread. The job's starter calls the other methods. A ``Future``
    passes the result between the two, so there is no lock. ``stream`` is the lane's CUDA stream, or None on a CPU.
    With ``holds_arguments``, the arguments stay alive until the result is taken, and a GPU can then reuse their memory at once.

    Attributes:
        seconds: the job's duration, without its time in the queue; 0 in a stacked world, where nothing is sent.
        waited_seconds: how long :meth:`take` has waited.
        after_take: an optional callback, which :meth:`take` calls before it returns the result.
    """

    def __init__(
        self,
        traffic: Traffic,
        job: Callable[..., Any],
        arguments: tuple[Any, ...] = (),
        stream: SideStream | None = None,
        debug: bool = False,
        holds_arguments: bool = False,
    ) -> None:
        self.job = job
        self._traffic = traffic
        self._stream = stream
        self._debug = debug
        self._future = Future[tuple[Any, Any]]()  # the result, and the event after which a GPU may read it
        self._taken = False
        self._is_kept = True  # whether the result may be read at any later time
        self._arguments = arguments
        self._lent_at = None if stream is None else stream.mark()  # the event after which a GPU may read the arguments
        self._held = stream.hold(tensors_in(arguments)) if holds_arguments and stream is not None else None
        self._lent = [(tensor, tensor.clone()) for tensor in tensors_in(arguments)] if debug else []
        self.seconds = 0.0
        self.waited_seconds = 0.0
        self.after_take: Callable[[], object] | None = None

    @property
    def has_run(self) -> bool:
        """Whether :meth:`take` would return at once."""
        return self._future.done()

    def wait(self, seconds: float | None = None) -> None:
        """Waits until the job has run, for ``seconds`` at most. Does not take the result."""
        wait_for([self._future], seconds)

    def take(self) -> Any:
        """Waits for the job and returns its result, or raises its error. Outside of jobs, the wait counts as exposed."""
        if self._taken:
            raise RuntimeError(f"the result of {name_of(self.job)} was taken already")
        device = torch.device("cpu") if self._stream is None else self._stream.device
        start = time.perf_counter()
        with self.waiting(device):
            try:
                result, ready = self._future.result()
            finally:
                self.waited_seconds = time.perf_counter() - start
            if self._stream is not None:
                self._stream.hand_over(tensors_in(result) if self._is_kept else (), ready)
        if self._held is not None:
            self._held.release()
        self._taken = True
        if self._lent:
            check_lent(name_of(self.job), self._lent)
            self._lent = []
        if self.after_take is not None:
            self.after_take()
        return result

    @contextmanager
    def borrowed(self) -> Iterator[Any]:
        """Like :meth:`take`, for a result that is read only inside this context. A GPU can then reuse its memory at once."""
        self._is_kept = False
        result = self.take()
        try:
            yield result
        finally:
            if self._stream is not None:
                self._stream.wait_for_the_caller()

    def waiting(self, device: torch.device) -> AbstractContextManager[None]:
        """Context in which the caller waits for this job. Outside of jobs, that counts as exposed."""
        return nullcontext() if is_in_the_background() else self._traffic.waiting(device, name_of(self.job))

    def result(self) -> Any:
        """Like :meth:`take`, for a job that has run in the caller's thread and on its stream."""
        assert self._stream is None
        return self._future.result()[0]

    def raise_if_failed(self) -> None:
        if self._future.done():
            self._future.result()

    def as_torch_future(self) -> torch.futures.Future[Any]:
        """Hands the result to a ``torch.futures.Future``, for DDP; :meth:`take` cannot be used afterwards.

        The job's thread completes that future, or the caller's thread if the job has run already.
        """
        assert not self._taken
        self._taken = True
        # The callback must not refer to self: such a cycle would keep the result alive until garbage is collected.
        job = self.job
        lent = self._lent
        stream = self._stream
        traffic = self._traffic
        wait = traffic.begin_wait()
        ours: torch.futures.Future[Any] = torch.futures.Future(devices=[] if stream is None else [stream.device])

        def pass_on(done: Future[tuple[Any, Any]]) -> None:
            traffic.end_wait(wait)
            try:
                result, ready = done.result()
                if lent:  # only a lane that debugs keeps copies
                    check_lent(name_of(job), lent)
            except BaseException as error:  # what is raised here would only be logged, and DDP would wait for ever
                ours.set_exception(error)
            else:
                on_stream = nullcontext() if stream is None else stream.running(ready)
                with on_stream:  # whoever waits for `ours` waits for this stream
                    ours.set_result(result)

        self._future.add_done_callback(pass_on)
        return ours

    def run(self, timed: AbstractContextManager[object] | None = None) -> BaseException | None:
        """Runs the job now, in the present thread and in the context ``timed``; returns the error that it raised, if any."""
        start = time.perf_counter()
        arguments = self._arguments
        self._arguments = ()  # so that they can be freed before the result is taken
        job = partial(self.job, *arguments)
        recorded = arguments if self._held is None else ()
        on_stream = nullcontext() if self._stream is None else self._stream.running(self._lent_at, tensors_in(recorded))
        try:
            with _as_a_job(), on_stream, timed or nullcontext():
                result = checked_result(job, name_of(self.job)) if self._debug else job()
                ready = None if self._stream is None else self._stream.mark()
            self.seconds = time.perf_counter() - start  # before anybody can take the result
            self._future.set_result((result, ready))
        except BaseException as error:
            self.fail(error)
            return error
        return None

    def fail(self, error: BaseException) -> None:
        self._future.set_exception(error)


@contextmanager
def _as_a_job() -> Iterator[None]:
    """Turns off gradients and autocast. A job must compute alike in a lane's thread and in the middle of a forward pass."""
    with torch.no_grad(), ExitStack() as modes:
        for device_type in ("cpu", "cuda"):
            if torch.is_autocast_enabled(device_type):
                modes.enter_context(torch.autocast(device_type, enabled=False))
        modes.callback(setattr, _RUNNING, "a_job", _RUNNING.a_job)
        _RUNNING.a_job = True
        yield


def name_of(job: Callable[..., Any]) -> str:
    return str(getattr(job, "__qualname__", type(job).__qualname__))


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
        while True:
            try:
                job = self._jobs.get(timeout=IDLE_SECONDS)
            except queue.Empty:
                job = None
            if job is None:
                with self._lock:
                    if self._jobs.empty():
                        self._has_a_thread = False
                        return
            else:
                job()
                del job  # which would keep its lane alive
