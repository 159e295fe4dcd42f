"""Decides when a checkpoint is due, and completes it in a background thread while training goes on."""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from disttrain.core.errors import UserError
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointError, CheckpointStore, KeepsWaiting, Snapshot
from disttrain.training.checkpoint.tally import SavingOutcome, Tally
from disttrain.worlds.process.waiting import MOST_NAMED

SECONDS_AFTER_A_FAILURE = 2.0
"""A leader that has not saved waits this long for the other workers' reports, which may say why."""


class _Outcome(NamedTuple):
    fault: str = ""
    """This worker's own."""
    of_others: str = ""


class Saving:
    """Saves checkpoints during the run and at its end.

    The loop's thread calls all methods, and waits only while the state is copied into files. The thread "checkpoint" then runs
    the function that ``CheckpointStore.begin`` has returned: it syncs the files, waits for the other workers' parts, and
    completes the checkpoint. With a ``tally``, a folder's leader then learns whether all other workers have saved. The outcome
    comes back through a future, so there is no lock. The next checkpoint, and the end of the run, wait for that future.

    Attributes:
        not_until: no checkpoint is due up to this step, because other workers have theirs already.
        last: the step that this worker saved last, or was restored from.
        counting: the step of the newest checkpoint that all hosts are known to have. The thread sets it.
    """

    def __init__(
        self,
        store: CheckpointStore,
        stopping: Stopping,
        every: int,
        timeout: float,
        capture: Callable[[], Snapshot],
        warn: Callable[[str], None],
        tally: Tally | None = None,
    ) -> None:
        self._store, self._stopping, self._every, self._timeout = store, stopping, every, timeout
        self._capture, self._warn, self._tally = capture, warn, tally
        self._thread = ThreadPoolExecutor(1, "checkpoint")
        self._pending: Future[_Outcome] | None = None
        self.counting: int | None = None
        self._undecided: dict[int, str] = {}  # the names of checkpoints, by their steps, of which some worker has not reported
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

    def flush(self) -> None:
        """Warns if the pending checkpoint has failed. The loop calls it between steps, and it does not wait."""
        if self._pending is None or self._pending.done():
            self.finish()

    def _begin(self, step: int) -> str:
        """Copies the state into files, and leaves the rest to the thread. Returns an error message, or ""."""
        stopping, self.last = self._stopping, step
        common_name, keeps_waiting = "stop" if stopping.apart else None, stopping.keeps_waiting(self._timeout)
        name = self._store.name_of(step, common_name)
        try:
            rest = self._store.begin(step, self._capture(), keeps_waiting, common_name)
        except (CheckpointError, UserError) as error:
            fault = str(error)
            if isinstance(error, UserError):  # the optimizer now holds a value that cannot be saved
                self._store.decline(step, common_name)
                fault = f"checkpoint of step {step} not saved: {error}"
            self._pending = self._thread.submit(lambda: _Outcome(of_others=self._tell(step, name, fault, keeps_waiting)))
            return self._message_for(fault)
        self._pending = self._thread.submit(self._complete, rest, step, name, keeps_waiting)
        return ""

    def _complete(self, rest: Callable[[], None], step: int, name: str, keeps_waiting: KeepsWaiting) -> _Outcome:
        """Runs in the thread."""
        fault = ""
        try:
            rest()
        except CheckpointError as error:
            fault = str(error)
        return _Outcome(fault, self._tell(step, name, fault, keeps_waiting))

    def _tell(self, step: int, name: str, fault: str, keeps_waiting: KeepsWaiting) -> str:
        """Runs in the thread: reports this worker's ``fault``, if any. In a folder's leader, returns those of other workers."""
        store, tally = self._store, self._tally
        if tally is None:
            return ""
        tally.report(name, fault)
        if not store.leads or not (fault or store.has_other_folders):
            return ""
        seconds = SECONDS_AFTER_A_FAILURE if fault else self._timeout
        verdict = tally.verdict(name, lambda waited: waited < seconds and keeps_waiting(waited))
        if not fault:
            self._undecided[step] = name
            for each in sorted(self._undecided):
                self._decide(each, verdict if each == step else tally.verdict(self._undecided[each], lambda _: False))
            store.conclude(step, self.counting, self._undecided)
        if verdict.silent and not (fault or verdict.faults):
            return f"checkpoint of step {step} not saved: {verdict.silent[0]} has not reported its part in time"
        return "; ".join(verdict.faults[:MOST_NAMED])

    def _decide(self, step: int, verdict: SavingOutcome) -> None:
        if verdict.counts:
            self.counting = step
            self._store.mark(step)
            self._undecided = {later: name for later, name in self._undecided.items() if later > step}
        elif verdict.faults:
            self._undecided.pop(step, None)

    def _outcome(self) -> str:
        """Waits for the thread, and warns of other workers' faults. Returns a message about this worker's own, or ""."""
        pending, self._pending = self._pending, None
        outcome = _Outcome() if pending is None else pending.result()
        if outcome.of_others and not self._others_stop:
            self._warn(f"{outcome.of_others}; {self._what_is_left()}")
        return outcome.fault and self._message_for(outcome.fault)

    def _save_now(self, step: int) -> str:
        """Saves, and waits for the thread. Returns an error message, or ""."""
        stopping, early = self._stopping, self._begin(step)
        fault = self._outcome() or early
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

    def _message_for(self, fault: str) -> str:
        who = "" if self._tally is None else f"{self._tally.label}: "
        return f"{who}{fault}; {self._what_is_left()}"

    def _what_is_left(self) -> str:
        step = self.counting if self._store.has_other_folders else next(iter(self._store.steps()), None)
        return "there is no older one" if step is None else f"the one of step {step} is whole"

    def wait_for_the_others(self, step: int) -> None:
        """Waits until the last checkpoint is complete, or until the other workers are stopped before they reach it."""
        while step not in self._store.steps() and not self._stopping.interrupted:
            if self._stopping.asked():  # the others stop at other steps
                self._stopping.interrupt(step)
                self.save(step)
            self.flush()
            time.sleep(0.02)
        self.finish()
