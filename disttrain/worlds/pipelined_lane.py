"""A lane that pipelines its jobs: one may send its message while earlier ones still wait for their answers.

An ordinary lane runs one job at a time. Here several can be in flight at once, so their latencies overlap. Runs through a hub use
this, and so does `sharded_world.py`.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from disttrain.worlds.in_flight import InFlight, LaneThread, name_of
from disttrain.worlds.lane_rules import LaneError
from disttrain.worlds.torch_world import TorchLane


class PipelinedJob(InFlight):
    """A job of a :class:`PipelinedLane`, with the events that keep it in order."""

    is_pipelined: bool
    has_sent: threading.Event
    """Set once this job has sent its message, or has ended. The next pipelined job may then begin."""
    earlier_have_run: threading.Event
    """Set once all jobs that were started before this one have ended."""


class PipelinedLane(TorchLane):
    """A lane whose jobs send in the order in which they were started, and receive in that order too.

    Threads:

    - The training thread starts jobs, which puts them into a queue.
    - The lane's thread takes them from the queue. It runs an ordinary job itself, after all earlier jobs have ended.
    - A pipelined job gets a thread of its own. The lane's thread takes the next job as soon as this one has sent.

    A job holds ``_compute_lock`` while it runs, so jobs need no locks for the state that they share. Only inside
    :meth:`receiving` does a pipelined job release the lock, so that others can compute and send while it waits.

    ``TorchLane`` has the queue and the lane's thread. It calls ``_open`` when the lane is made, and ``_run`` for each job. Its
    ``_broken`` is the error of a failed job, with which all later jobs fail too.
    """

    def _open(self, name: str) -> None:
        super()._open(name)
        self._compute_lock = threading.Lock()
        self._computing: PipelinedJob | None = None  # the job that holds the compute lock
        self._last_is_pipelined = False
        self._all_have_run = threading.Event()  # set once all jobs that were dispatched so far have ended
        self._all_have_run.set()

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._submit(job, arguments, is_pipelined=False)

    def start_pipelined(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._submit(job, arguments, is_pipelined=True)

    def _submit(self, job: Callable[..., Any], arguments: tuple[Any, ...], is_pipelined: bool) -> InFlight:
        if self.is_inside:
            raise LaneError(f"{name_of(job)} was started by a job of a lane, and would wait for it for ever")
        flight = self._new_job(job, arguments)
        flight.is_pipelined = is_pipelined
        flight.has_sent = threading.Event()
        self._enqueue(flight)
        return flight

    def _new_job(self, job: Callable[..., Any], arguments: tuple[Any, ...]) -> PipelinedJob:
        return PipelinedJob(self.traffic, job, arguments, self._stream, self.debug)

    @property
    def is_inside(self) -> bool:
        """Whether the caller is a job of this lane. Several may be under way, so only the compute lock's holder counts."""
        return self._computing is not None and self._job_thread_id == threading.get_ident()

    def _run(self, in_flight: InFlight) -> None:
        """Dispatches one job, in the lane's thread. Only consecutive pipelined jobs overlap."""
        assert isinstance(in_flight, PipelinedJob)
        in_flight.earlier_have_run = self._all_have_run
        self._all_have_run = threading.Event()
        may_overlap = in_flight.is_pipelined and self._last_is_pipelined
        if not may_overlap:
            in_flight.earlier_have_run.wait()
        self._last_is_pipelined = in_flight.is_pipelined
        if in_flight.is_pipelined:
            thread = LaneThread(target=self._run_job, args=(in_flight, self._all_have_run), name=self.name, daemon=True)
            thread.start_on(self.device)
            in_flight.has_sent.wait()
        else:
            self._run_job(in_flight, self._all_have_run)

    def _run_job(self, flight: PipelinedJob, has_run: threading.Event) -> None:
        """Runs a job under the compute lock. Sets ``has_run`` once this job and all earlier ones have ended."""
        self._acquire_compute_lock(flight)
        with self.traffic.during(self.row, name_of(flight.job)):
            if self._broken is None:
                error = flight.run()
                if error is not None:  # a success must not erase the error of a job that has failed meanwhile
                    self._broken = error
            else:
                flight.fail(self._broken)
        self._release_compute_lock()
        flight.has_sent.set()
        flight.earlier_have_run.wait()
        has_run.set()

    def _acquire_compute_lock(self, flight: PipelinedJob) -> None:
        self._compute_lock.acquire()
        self._job_thread_id = threading.get_ident()  # first, or is_inside would be true for the previous holder
        self._computing = flight

    def _release_compute_lock(self) -> None:
        self._computing = None  # or it would keep the result alive
        self._compute_lock.release()

    @contextmanager
    def receiving(self, send: Callable[[], object] = lambda: None) -> Iterator[None]:
        """Calls ``send``, and opens the context in which a job waits for its answer.

        A pipelined job releases the compute lock for both, because ``send`` may block too. It enters the context only after all
        earlier jobs have ended, so answers are received in order.
        """
        flight = self._computing
        assert flight is not None, "primitives run in jobs"
        if not flight.is_pipelined:
            send()
            yield
            return
        self._release_compute_lock()
        try:
            send()
            flight.has_sent.set()
            flight.earlier_have_run.wait()
            if self._broken is not None:
                raise self._broken
            yield
        finally:
            self._acquire_compute_lock(flight)
