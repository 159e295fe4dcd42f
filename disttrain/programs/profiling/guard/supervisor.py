"""The guard's process: starts the command, answers its held calls, kills it when the trial is over, and removes its new files.

It is a child of ``disttrain profile``, in a process group of its own. So it still does the last two if that is killed.
"""

import errno
import fcntl
import json
import os
import resource
import select
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import Popen
from typing import NamedTuple, NoReturn

from disttrain.core.errors import UserError
from disttrain.core.log import STDERR, logger, write_line
from disttrain.programs.attaching.instructions import Instructions
from disttrain.programs.attaching.users_command import POLL_SECONDS, as_in_a_shell, handling, start
from disttrain.programs.profiling.guard.absence import refusal_of_a_busy_process, refusal_to_listen, refusal_to_run
from disttrain.programs.profiling.guard.arrival import GREETING, REFUSALS, UNGUARDED, is_unguarded
from disttrain.programs.profiling.guard.changes import CannotGuard, FileChange, WaitingThread
from disttrain.programs.profiling.guard.files import CallAnswer, GuardedFiles
from disttrain.programs.profiling.guard.processes import killing_what_is_started, processor_seconds
from disttrain.programs.profiling.guard.system_calls import CallListener, HeldCall
from disttrain.worlds.process.shutdown import DONE, FAILED, STOP_SIGNALS

SECONDS_FOR_OTHER_HOSTS = 1.0
"""Their processes may still be in the trial's last collective when those here have left it."""
SECONDS_BETWEEN_SEARCHES = 2.0
WITHOUT_THE_GUARD = f"To do without that, give the program an empty folder for its output, and set {UNGUARDED}=1"
NO_GUARD = "this system cannot keep the trial from changing your files: {}"
CONTESTED = "another program writes {}, which the trial has made and may overwrite. Give the program a folder of its own"
TOO_MANY_FILES = (
    "the program makes more files than disttrain can keep track of. Prepare its data beforehand, or raise `ulimit -Hn`"
)
MOST_IDLE_SECONDS = 300.0
IDLE_SHARE = 0.1
"""A command that uses less of one core for so long waits for something."""
WAITS = "the program seems to wait until {} is gone, and a trial removes no older file. Remove it yourself"
MOST_NAMED = 10


class GuardedEnd(NamedTuple):
    code: int = DONE
    """The command's exit code, if it has ended by itself."""
    interruption: str = ""
    """Why the guard has ended the command, and what the user can do."""
    refusal: str = ""
    """The user's mistake."""
    signal: int = 0
    """The request to stop that the guard has got."""
    withheld: Sequence[str] = ()
    """The older files that the program has tried to change."""
    read_only: Sequence[str] = ()
    """Those that it has opened for updates, and could only read."""


def run_guarded(command: Sequence[str], instructions: Instructions) -> GuardedEnd:
    """Runs the command until its trial or the command ends. When this returns or raises, its processes are gone."""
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
        logger.error("the process that guards the files has died, so the command was ended. Its new files stay")
        sys.exit(FAILED)
    end = GuardedEnd(*json.loads(report.read_text()))
    if signals or end.signal:
        sys.exit(128 + (end.signal or signals[0]))
    if end.refusal:
        raise UserError(end.refusal)
    return end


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
        self._files: GuardedFiles | None = None
        self._listener: CallListener | None = None
        self._waiting_for_locks: list[HeldCall] = []
        self._end: GuardedEnd | None = None
        self._last_look = (time.monotonic(), 0.0)  # with the processor's seconds until then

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
                end = self._watch(self._start(command))
        except UserError as error:
            return GuardedEnd(refusal=str(error))
        finally:
            if self._end is not None and self._end.code == DONE:
                write_line("", sys.stderr)  # its last line may be a progress bar
            if self._files is not None:
                _tell(self._files.remove_what_was_made())
        if self._files is None:
            return end
        return end._replace(withheld=list(self._files.withheld), read_only=list(self._files.read_only))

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
        self._files = GuardedFiles(self._instructions.folder)
        self._files.replace_inherited_descriptors()
        started = self._listener.submit(start_it)
        while not started.done():
            self._answer_a_call(seconds=0.001)
            if self._end is not None:  # the call with which it starts gets no answer
                raise UserError(self._end.refusal or self._end.interruption)
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # each new file takes one; the command keeps its own limit
        return started.result()

    def _watch(self, process: Popen[bytes]) -> GuardedEnd:
        next_look = 0.0
        next_search = 0.0
        while self._end is None:
            self._answer_a_call(POLL_SECONDS)
            now = time.monotonic()
            if self._end is None and now >= next_look:
                next_look = now + POLL_SECONDS / 2
                self._catch_up()
                self._end = self._end or self._end_by_now(process)
            if self._end is None and now >= next_search and not self._instructions.results.exists():
                next_search = now + SECONDS_BETWEEN_SEARCHES
                self._refuse(refusal_of_a_busy_process())
        return self._end

    def _catch_up(self) -> None:
        if self._files is None:
            return
        self._files.catch_up()
        waiting, self._waiting_for_locks = self._waiting_for_locks, []
        for call in waiting:
            self._answer(call)
        if self._files.made.contested:
            self._end = GuardedEnd(interruption=CONTESTED.format(self._files.made.contested))
        then, seconds = self._last_look
        if time.monotonic() - then > MOST_IDLE_SECONDS:
            self._last_look = (time.monotonic(), processor_seconds())
            if abs(self._last_look[1] - seconds) < IDLE_SHARE * MOST_IDLE_SECONDS and (gone := self._files.not_really_gone()):
                self._end = GuardedEnd(interruption=WAITS.format(" or ".join(gone[:MOST_NAMED])))

    def _end_by_now(self, process: Popen[bytes]) -> GuardedEnd | None:
        if self._signals:
            return GuardedEnd(signal=self._signals[0])
        if self._instructions.ended.exists():
            if self._files is not None:
                with suppress(OSError):  # another host has removed one
                    self._files.remove_empty_folders()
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
            self._answer(call)

    def _answer(self, call: HeldCall) -> None:
        assert self._listener is not None
        change = None
        try:
            caller = WaitingThread(call)
            change = caller.change()
            verdict = self._verdict(call, caller, change)
            if self._end is not None:
                return
            if verdict is CallAnswer.GO_ON:
                self._listener.let_go_on(call)
            elif verdict is CallAnswer.DONE:
                self._listener.answer(call)
            else:
                assert change is not None
                self._listener.hand_over(call, verdict, change.flags)
        except CannotGuard as error:
            self._end = GuardedEnd(interruption=str(error))
        except OSError as error:
            is_a_lock = change is not None and change.action in ("flock", "lockf")
            if error.errno == errno.EAGAIN and change is not None and is_a_lock and not change.flags & fcntl.LOCK_NB:
                self._waiting_for_locks.append(call)
            elif error.errno == errno.EMFILE:
                self._end = GuardedEnd(interruption=TOO_MANY_FILES)
            else:
                self._listener.answer(call, error=error.errno or errno.EIO)

    def _verdict(self, call: HeldCall, caller: WaitingThread, change: FileChange | None) -> CallAnswer | int:
        assert self._files is not None
        if call.name == "io_uring_setup":  # it would open files unseen, and its users can do without it
            raise OSError(errno.ENOSYS, call.name)
        if call.name == "listen":
            self._refuse(refusal_to_listen(call))
        if call.name == "execve":
            self._refuse(refusal_to_run(caller.text(call.arguments[0])))
        if change is None:
            return CallAnswer.GO_ON
        if change.path == GREETING or change.path in REFUSALS:
            self._refuse(REFUSALS.get(change.path, ""))
            return CallAnswer.DONE
        if change.mode:
            os.umask(caller.umask())
        verdict = self._files.answer(change)
        if self._files.made.contested:
            raise CannotGuard(CONTESTED.format(self._files.made.contested))
        return verdict


def _tell(staying: Mapping[str, str]) -> None:
    for path, reason in list(staying.items())[:MOST_NAMED]:
        logger.warning(f"the trial has made {path}, which stays: {reason}")
    if len(staying) > MOST_NAMED:
        logger.warning(f"{len(staying) - MOST_NAMED} more of its files stay")
