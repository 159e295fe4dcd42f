"""Decides when a run stops.

Workers in lockstep learn of a stop request in the same step, through the strategy. Workers that do not exchange may be far apart.
Each then stops where it is, a file in the run folder tells the others, and the checkpoint holds each worker's own step.
"""

from pathlib import Path

from disttrain.recording.run_folder import write_atomically
from disttrain.training.checkpoint.store import KeepsWaiting
from disttrain.worlds.process.shutdown import StopRequest

STOP_SECONDS = 20.0
"""The time that workers out of lockstep wait for each other after a stop request. Torchrun kills after 30 seconds."""


class Stopping:
    """One worker's view of when the run ends. The file ``sign`` tells every worker of this folder to stop.

    Attributes:
        at: the last step.
        interrupted: whether ``at`` is no longer the intended end.
        early: why all workers call the run finished before its intended end; empty if they do not.
        wish: why this worker does.
    """

    wish = early = ""

    def __init__(self, request: StopRequest, sign: Path, lockstep: bool, planned_end: int) -> None:
        self._request, self._sign, self.lockstep = request, sign, lockstep
        self.at, self.interrupted = planned_end, False

    def asked(self) -> bool:
        if self.lockstep:
            return bool(self._request)
        if self._request:
            self._sign.touch()
        return self._sign.exists()

    def call_finished(self, reason: str) -> None:
        self.wish = reason
        if not self.lockstep:
            write_atomically(self._sign, reason)

    def interrupt(self, step: int, finished: bool = False) -> None:
        """Makes ``step`` the last one. In lockstep, it is the same on all workers; otherwise it is this worker's own."""
        self.at, self.interrupted = min(self.at, step), True
        if finished:
            self.early = self.wish or "another worker called run.stop()"
        elif not self.lockstep and self._sign.exists():
            self.early = self._sign.read_text()  # empty after a stop request

    def leave(self, step: int) -> None:
        """Stops because the loop around this worker has ended. Out of lockstep, the others are told to stop where they are."""
        if not self.lockstep:
            self._sign.touch()
            self.interrupt(step)

    @property
    def by_request(self) -> bool:
        """Whether the run was asked to stop; false if a loop ended early."""
        return self.interrupted and (self.lockstep or bool(self._request))

    @property
    def apart(self) -> bool:
        return self.interrupted and not self.lockstep

    def keeps_waiting(self, timeout_seconds: float) -> KeepsWaiting:
        """How long to wait for the others' parts of a checkpoint that begins now; out of lockstep, until a stop request."""
        if self.apart:
            return lambda waited: waited < STOP_SECONDS
        return lambda waited: waited < timeout_seconds if self.lockstep else not self.asked()

    def over(self) -> None:
        self._sign.unlink(missing_ok=True)
