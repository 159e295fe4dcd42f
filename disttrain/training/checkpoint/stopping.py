"""Decides at which step a run stops.

Workers in lockstep learn of a stop request in the same step, through the strategy. Workers that do not exchange may be many steps
apart. Each then stops where it is, a file in the run folder notifies the others, and the checkpoint holds each worker's own step.
"""

from pathlib import Path

from disttrain.recording.run_folder import write_atomically
from disttrain.training.checkpoint.store import KeepsWaiting
from disttrain.worlds.process.shutdown import StopRequest

STOP_SECONDS = 20.0
"""The time that workers out of lockstep wait for each other after a stop request. Torchrun kills after 30 seconds."""


class Stopping:
    """One worker's view of when the run ends. Out of lockstep, ``stop_file`` asks every worker of this run folder to stop.

    Only the loop's thread changes this object. The checkpoint thread and an elastic run's threads also call :meth:`asked`. That
    only reads the signal handler's flag and touches the file, so there is no lock.

    Attributes:
        at: the last step.
        interrupted: whether ``at`` is no longer the planned end.
        early: the reason why the workers have agreed to finish before the planned end; empty if they have not.
        wish: the reason why this worker asks for that, as by ``run.stop()``; empty if it does not.
    """

    wish = early = ""

    def __init__(self, request: StopRequest, stop_file: Path, lockstep: bool, planned_end: int) -> None:
        self._request, self._stop_file, self.lockstep = request, stop_file, lockstep
        self.at, self.interrupted = planned_end, False

    def asked(self) -> bool:
        """Returns whether a stop is requested. Out of lockstep, it also passes this process's request on to the other workers."""
        if self.lockstep:
            return bool(self._request)
        if self._request:
            self._stop_file.touch()
        return self._stop_file.exists()

    def request_finish(self, reason: str) -> None:
        """Asks all workers to end early, and to count the run as finished."""
        self.wish = reason
        if not self.lockstep:
            write_atomically(self._stop_file, reason)

    def interrupt(self, step: int, finished: bool = False) -> None:
        """Makes ``step`` the last one. In lockstep, it is the same on all workers; otherwise it is this worker's own."""
        self.at, self.interrupted = min(self.at, step), True
        if finished:
            self.early = self.wish or "another worker called run.stop()"
        elif not self.lockstep and self._stop_file.exists():
            self.early = self._stop_file.read_text()  # empty after a stop request

    def leave(self, step: int) -> None:
        """Stops because the loop around this worker has ended. Out of lockstep, the others are asked to stop where they are."""
        if not self.lockstep:
            self._stop_file.touch()
            self.interrupt(step)

    @property
    def by_request(self) -> bool:
        """Whether the run was asked to stop; false if a loop ended early."""
        return self.interrupted and (self.lockstep or bool(self._request))

    @property
    def apart(self) -> bool:
        """Whether the workers were stopped out of lockstep, so that each may be at another step."""
        return self.interrupted and not self.lockstep

    def keeps_waiting(self, timeout_seconds: float) -> KeepsWaiting:
        """Returns the rule for how long to wait for the others' parts of a checkpoint; out of lockstep, until a stop request."""
        if self.apart:
            return lambda waited: waited < STOP_SECONDS
        return lambda waited: waited < timeout_seconds if self.lockstep else not self.asked()

    def remove_stop_file(self) -> None:
        self._stop_file.unlink(missing_ok=True)
