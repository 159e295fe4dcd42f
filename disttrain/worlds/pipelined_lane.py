"""A lane on which a job may send its message while earlier ones wait for their answers."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from disttrain.worlds.lane_rules import LaneError
from disttrain.worlds.torch_world import TorchLane
from disttrain.worlds.world import InFlight, LaneThread, name_of


class PipelinedJob(InFlight):
    is_pipelined: bool
    has_sent: threading.Event
    """Is set once the next job may begin beside this one."""
    earlier_have_run: threading.Event


class PipelinedLane(TorchLane):
    """Jobs send in the order of their starts, and receive in that order too.

    The loop's thread starts jobs, and the lane's thread runs them. A job that was started beside others has a thread of its own.
    Only one job computes at a time: it holds a baton, which it puts down while it waits for its answer.
    """

    def _open(self, name: str) -> None:
        super()._open(name)
        self._baton = threading.Lock()
        self._computing: PipelinedJob | None = None  # the job that holds the baton
        self._all_have_run, self._last_is_pipelined = threading.Event(), False
        self._all_have_run.set()

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._submit(job, arguments, is_pipelined=False)

    def start_pipelined(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._submit(job, arguments, is_pipelined=True)

    def _submit(self, job: Callable[..., Any], arguments: tuple[Any, ...], is_pipelined: bool) -> InFlight:
        if self.is_inside:
            raise LaneError(f"{name_of(job)} was started by a job of a lane, and would wait for it for ever")
        flight = self._new_job(job, arguments)
        flight.is_pipelined, flight.has_sent = is_pipelined, threading.Event()
        self._enqueue(flight)
        return flight

    def _new_job(self, job: Callable[..., Any], arguments: tuple[Any, ...]) -> PipelinedJob:
        return PipelinedJob(self.traffic, job, arguments, self._stream, self.debug)

    @property
    def is_inside(self) -> bool:
        return self._computing is not None and self._worker == threading.get_ident()

    def _run(self, in_flight: InFlight) -> None:
        assert isinstance(in_flight, PipelinedJob)
        in_flight.earlier_have_run, self._all_have_run = self._all_have_run, threading.Event()
        if not (in_flight.is_pipelined and self._last_is_pipelined):
            in_flight.earlier_have_run.wait()
        self._last_is_pipelined = in_flight.is_pipelined
        if in_flight.is_pipelined:
            LaneThread(target=self._run_job, args=(in_flight, self._all_have_run), name=self.name, daemon=True).start()
            in_flight.has_sent.wait()
        else:
            self._run_job(in_flight, self._all_have_run)

    def _run_job(self, flight: PipelinedJob, has_run: threading.Event) -> None:
        self._take_the_baton(flight)
        with self.traffic.during(self.row, name_of(flight.job)):
            if self._broken is None:
                self._broken = flight.run() or self._broken
            else:
                flight.fail(self._broken)
        self._put_down_the_baton()
        flight.has_sent.set()
        flight.earlier_have_run.wait()
        has_run.set()

    def _take_the_baton(self, flight: PipelinedJob) -> None:
        self._baton.acquire()
        self._worker = threading.get_ident()  # first, so that the last holder never takes itself for the present one
        self._computing = flight

    def _put_down_the_baton(self) -> None:
        self._computing = None  # or it would keep the result alive
        self._baton.release()

    @contextmanager
    def receiving(self, send: Callable[[], object] = lambda: None) -> Iterator[None]:
        """Context in which a job waits for its answer, while other jobs go on. So they do during a ``send`` that may block."""
        flight = self._computing
        assert flight is not None, "primitives run in jobs"
        if not flight.is_pipelined:
            send()
            yield
            return
        self._put_down_the_baton()
        try:
            send()
            flight.has_sent.set()
            flight.earlier_have_run.wait()
            if self._broken is not None:
                raise self._broken
            yield
        finally:
            self._take_the_baton(flight)
