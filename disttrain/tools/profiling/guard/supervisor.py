"""The guard's process: starts the command, answers its held calls, kills it when the trial is over, and restores the files.

It is a child of ``disttrain profile``, in a process group of its own. So it still does the last two if that is killed.
"""

import json
import os
import select
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from subprocess import Popen
from typing import NamedTuple, NoReturn

from disttrain.core.errors import UserError
from disttrain.core.log import STDERR, logger, write_line
from disttrain.tools.attaching.instructions import Instructions
from disttrain.tools.attaching.users_command import POLL_SECONDS, as_in_a_shell, handling, start
from disttrain.tools.profiling.guard.absence import refusal_of_a_busy_process, refusal_to_listen
from disttrain.tools.profiling.guard.arrival import GREETING, GREETING_UNDER_ATTACH, INNER_ATTACH, UNGUARDED, is_unguarded
from disttrain.tools.profiling.guard.changes import CannotInspect, changes_of
from disttrain.tools.profiling.guard.files import GuardedFiles, tell
from disttrain.tools.profiling.guard.keeping import CannotKeep
from disttrain.tools.profiling.guard.places import is_in_a_journal
from disttrain.tools.profiling.guard.processes import killing_what_is_started
from disttrain.tools.profiling.guard.system_calls import CallListener, HeldCall
from disttrain.worlds.process.shutdown import DONE, FAILED, STOP_SIGNALS

SECONDS_FOR_OTHER_HOSTS = 1.0
"""Their processes may still be in the trial's last collective when those here have left it."""
SECONDS_BETWEEN_SEARCHES = 2.0
WITHOUT_THE_GUARD = f"To do without that, give the program an empty folder for its output, and set {UNGUARDED}=1"
NO_GUARD = "this system cannot show disttrain what the program writes ({}), so the trial could not undo it. That takes Linux 5.5"
NOT_INSPECTED = "disttrain may not inspect a process of the command, as one of another user, so it cannot undo what that writes"


class GuardedEnd(NamedTuple):
    code: int = DONE
    """The command's exit code, if it has ended by itself."""
    interruption: str = ""
    """What the command was about to do when the guard ended it."""
    refusal: str = ""
    """The user's mistake."""
    signal: int = 0
    """The request to stop that the guard has got."""


def run_guarded(command: Sequence[str], instructions: Instructions) -> GuardedEnd:
    """Runs the command until its trial or the command ends. When this returns or raises, its processes and changes are gone."""
    heeded = [number for number in STOP_SIGNALS if signal.getsignal(number) != signal.SIG_IGN]  # nohup ignores one
    signals: list[int] = []
    report = Path(instructions.folder, "guard.json")
    lifeline, its_other_end = os.pipe()
    sys.stdout.flush()
    with handling(heeded, signals.append), killing_what_is_started():
        if (guard := os.fork()) == 0:
            os.close(its_other_end)
            _GuardProcess(instructions, lifeline, signals).run(command, report)
        os.close(lifeline)
        _wait_for(guard, its_other_end, signals)
    if not report.exists():
        _recover_in_place_of_the_guard()
        logger.error("the process that guards the files has died, so the command was ended")
        sys.exit(FAILED)
    end = GuardedEnd(*json.loads(report.read_text()))
    if signals or end.signal:
        sys.exit(128 + (end.signal or signals[0]))
    if end.refusal:
        raise UserError(end.refusal)
    return end


def _recover_in_place_of_the_guard() -> None:
    if not is_unguarded():
        files = GuardedFiles()
        files.recover(os.getcwd())
        files.restore()


def _wait_for(guard: int, lifeline: int, signals: Sequence[int]) -> None:
    """Closes the ``lifeline`` after a signal, which tells the guard to end the command."""
    while not signals:
        if os.waitpid(guard, os.WNOHANG)[0]:
            os.close(lifeline)
            return
        time.sleep(POLL_SECONDS / 2)
    os.close(lifeline)
    os.waitpid(guard, 0)


class _GuardProcess:
    """The ``lifeline`` becomes readable when the parent dies or wants to stop. A handler adds to ``signals``."""

    def __init__(self, instructions: Instructions, lifeline: int, signals: Sequence[int]) -> None:
        self._instructions = instructions
        self._lifeline = lifeline
        self._signals = signals
        self._parent = os.getppid()
        self._files = GuardedFiles([instructions.folder])
        self._listener: CallListener | None = None
        self._end: GuardedEnd | None = None

    def run(self, command: Sequence[str], report: Path) -> NoReturn:
        try:
            report.write_text(json.dumps(self._guard(command)))
            if os.getppid() != self._parent:
                shutil.rmtree(self._instructions.folder)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(DONE)

    def _guard(self, command: Sequence[str]) -> GuardedEnd:
        try:
            with killing_what_is_started():
                return self._watch(self._start(command))
        except UserError as error:
            return GuardedEnd(refusal=str(error))
        finally:
            undone = self._files.restore()
            if self._end is not None and self._end.code == DONE:
                write_line("", sys.stderr)  # its last line may be a progress bar
            tell(undone, "the trial's changes are undone")

    def _start(self, command: Sequence[str]) -> Popen[bytes]:
        def start_it() -> Popen[bytes]:
            return start(command, self._instructions.environment(), stdout=STDERR)  # stdout is for the findings

        if is_unguarded():
            logger.warning(f"{UNGUARDED} is set, so whatever the program writes or deletes in the trial stays so")
            process = start_it()
        else:
            process = self._start_with_held_calls(start_it)
        os.setpgid(0, 0)  # only now, because the command stays in the group that has the terminal
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        return process

    def _start_with_held_calls(self, start_it: Callable[[], Popen[bytes]]) -> Popen[bytes]:
        try:
            self._listener = CallListener()
        except OSError as error:
            raise UserError(f"{NO_GUARD.format(error.strerror)}. {WITHOUT_THE_GUARD}") from None
        self._files.recover(os.getcwd())
        started = self._listener.submit(start_it)
        while not started.done():
            self._answer_a_call(seconds=0.001)
        return started.result()

    def _watch(self, process: Popen[bytes]) -> GuardedEnd:
        next_look = 0.0
        next_search = 0.0
        while self._end is None:
            self._answer_a_call(POLL_SECONDS)
            now = time.monotonic()
            if self._end is None and now >= next_look:
                next_look = now + POLL_SECONDS / 2
                self._end = self._end_by_now(process)
            if self._end is None and now >= next_search and not self._instructions.results.exists():
                next_search = now + SECONDS_BETWEEN_SEARCHES
                self._refuse(refusal_of_a_busy_process())
        return self._end

    def _end_by_now(self, process: Popen[bytes]) -> GuardedEnd | None:
        if self._signals:
            return GuardedEnd(signal=self._signals[0])
        if self._instructions.ended.exists():
            time.sleep(SECONDS_FOR_OTHER_HOSTS)
            return GuardedEnd()
        return None if process.poll() is None else GuardedEnd(as_in_a_shell(process.returncode))

    def _refuse(self, refusal: str) -> None:
        if refusal:
            self._end = GuardedEnd(refusal=refusal)

    def _answer_a_call(self, seconds: float) -> None:
        """Waits at most ``seconds`` for one. A call that ends the command gets no answer."""
        listener = self._listener
        poll = select.poll()
        poll.register(self._lifeline, select.POLLIN)
        if listener is not None:
            poll.register(listener, select.POLLIN)
        ready = dict(poll.poll(1000 * seconds))
        if self._lifeline in ready:
            self._end = GuardedEnd()
        elif ready and listener is not None and self._end is None and (call := listener.receive()):
            self._answer(listener, call)

    def _answer(self, listener: CallListener, call: HeldCall) -> None:
        if call.name == "listen":
            self._refuse(refusal_to_listen(call))
        try:
            changes = changes_of(call)
        except CannotInspect:
            self._refuse(f"{NOT_INSPECTED}. {WITHOUT_THE_GUARD}")
            return
        if any(each.path == GREETING_UNDER_ATTACH for each in changes):
            self._refuse(INNER_ATTACH)
        if any(each.path == GREETING or (each.action in ("remove", "move") and is_in_a_journal(each.path)) for each in changes):
            listener.feign_success(call)  # a program that clears its folder may come upon the journal
            return
        for change in changes:
            try:
                self._files.before(change)
            except CannotKeep as error:
                path = change.target if os.path.lexists(change.target) else change.path
                self._end = GuardedEnd(interruption=f"the program was about to change {path} for good: {error}")
                return
        if self._end is None:
            listener.let_go_on(call)
