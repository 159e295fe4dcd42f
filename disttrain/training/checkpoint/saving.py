"""Decides when a checkpoint is due, and completes it in a background thread while training goes on."""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from disttrain.core.errors import UserError
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointError, CheckpointStore, Snapshot


class Saving:
    """Saves checkpoints during the run and at its end.

    The loop's thread calls all methods, and waits only while the state is copied into files. The thread "checkpoint" then runs
    the function that ``CheckpointStore.begin`` has returned: it syncs the files, waits for the other workers' parts, and
    completes the checkpoint. Its outcome comes back through a future, so there is no lock. The next checkpoint, and the end of
    the run, wait for that future.

    Attributes:
        not_until: no checkpoint is due up to this step, because other workers have theirs already.
        last: the step that this worker saved last, or was restored from.
    """

    def __init__(
        self,
        store: CheckpointStore,
        stopping: Stopping,
        every: int,
        timeout: float,
        capture: Callable[[], Snapshot],
        warn: Callable[[str], None],
    ) -> None:
        self._store, self._stopping, self._every, self._timeout = store, stopping, every, timeout
        self._capture, self._warn = capture, warn
        self._thread = ThreadPoolExecutor(1, "checkpoint")
        self._pending: Future[None] | None = None
        self.not_until, self.last = 0, -1

    def due(self, step: int) -> bool:
        is_periodic = self._every > 0 and step % self._every == 0 and step > self.not_until
        return is_periodic or step >= self._stopping.at

    def save(self, step: int) -> None:
        """Saves together with the other workers. A failure ends the run if it is the last checkpoint, else it is a warning."""
        self.finish()
        if step < self._stopping.at:
            self._warn_of_fault(self._begin(step))
        elif fault := self._save_now(step):
            raise RuntimeError(fault)

    def leave(self, step: int) -> None:
        """Saves after a loop that ended early, unless ``step`` is saved already. A failure is only a warning."""
        self.finish()
        if self.last == step and (self._stopping.lockstep or step >= self._stopping.at):
            return
        self._stopping.leave(step)
        if fault := self._save_now(step):
            self._warn(fault)

    def settle(self) -> None:
        """Warns if the pending checkpoint has failed. The loop calls it between steps, and it does not wait."""
        if self._pending is None or self._pending.done():
            self.finish()

    def _begin(self, step: int) -> str:
        """Copies the state into files, and leaves the rest to the thread. Returns an error message, or ""."""
        stopping, self.last = self._stopping, step
        common_name, keeps_waiting = "stop" if stopping.apart else None, stopping.keeps_waiting(self._timeout)
        try:
            self._pending = self._thread.submit(self._store.begin(step, self._capture(), keeps_waiting, common_name))
        except (CheckpointError, UserError) as error:  # UserError: the optimizer now holds a value that cannot be saved
            return self._message_for(error)
        return ""

    def _outcome(self) -> str:
        """Waits for the thread. Returns an error message, or ""."""
        pending, self._pending = self._pending, None
        try:
            if pending is not None:
                pending.result()
        except CheckpointError as error:
            return self._message_for(error)
        return ""

    def _save_now(self, step: int) -> str:
        """Saves, and waits for the thread. Returns an error message, or ""."""
        stopping, fault = self._stopping, self._begin(step) or self._outcome()
        if fault and self._others_stop and not stopping.interrupted:
            stopping.interrupt(step)
            return self._save_now(step)
        return fault

    def finish(self) -> None:
        """Waits until the pending checkpoint is complete, or has failed."""
        self._warn_of_fault(self._outcome())

    def _warn_of_fault(self, fault: str) -> None:
        if fault and not self._others_stop:  # otherwise all save together at once
            self._warn(f"{fault}; training goes on")

    @property
    def _others_stop(self) -> bool:
        """Whether the other workers are asked to stop, perhaps before they reach a step that this worker has saved."""
        return not self._stopping.lockstep and self._stopping.asked()

    def _message_for(self, error: Exception) -> str:
        older = self._store.steps()
        return f"{error}; {f'the one of step {older[0]} is whole' if older else 'there is no older one'}"

    def wait_for_the_others(self, step: int) -> None:
        """Waits until the last checkpoint is complete, or until the other workers are stopped before they reach it."""
        while step not in self._store.steps() and not self._stopping.interrupted:
            if self._stopping.asked():  # the others stop at other steps
                self._stopping.interrupt(step)
                self.save(step)
            self.settle()
            time.sleep(0.02)
        self.finish()
