"""``disttrain train``: starts this host's workers, and supervises them until all have ended. If one fails, all are ended.

The workers' exit codes and failure reports (``failure.rankN.json``) then decide the launcher's exit code, which worker is at
fault, and whether to restart. The elastic and Ray launchers and the emulator use parts of this module too.

Everything here runs in the launcher's main thread, which polls the processes. Signal handlers only set a ``StopRequest``.

Torch's elastic agent does the same, but it listens on all interfaces, and it unpickles whatever strangers write to its store.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Protocol

from disttrain.core.log import logger, write_line
from disttrain.launch.log_relay import WarningRelay, say
from disttrain.recording.commands import resuming_options
from disttrain.recording.run_folder import FAILURE_REPORTS, RunFolder, read_object
from disttrain.worlds.process.key_value_stores import serve_store
from disttrain.worlds.process.rank_info import SCRIPTS_FOLDER, RankInfo
from disttrain.worlds.process.shutdown import DONE, FAILED, RESCUING, STOPPED, USERS_MISTAKE, StopRequest, stop_with_parent

WORKER = ("-m", "disttrain.launch.worker")


class Process(Protocol):
    """The methods of ``subprocess.Popen`` that supervising a worker needs."""

    def poll(self) -> int | None: ...

    def send_signal(self, number: int, /) -> None: ...

    def wait(self) -> int: ...


class Processes:
    """The worker processes of a run, by rank. Creating this object starts ``size`` of them."""

    def __init__(self, start: Callable[[int], Process], size: int) -> None:
        self._start, self._processes = start, [start(rank) for rank in range(size)]

    def __len__(self) -> int:
        return len(self._processes)

    def start_again(self, rank: int) -> None:
        self._processes[rank] = self._start(rank)

    def exit_codes(self) -> dict[int, int]:
        """The exit codes of the workers that have ended, by rank. A worker killed by signal N has the code -N."""
        codes = {rank: process.poll() for rank, process in enumerate(self._processes)}
        return {rank: code for rank, code in codes.items() if code is not None}

    def signal(self, rank: int, number: int) -> None:
        self._processes[rank].send_signal(number)

    def stop(self) -> dict[int, int]:
        """Asks the workers to save and stop, and waits for them. Returns the non-zero exit codes, as :meth:`end` does."""
        ended_before, asked_at, has_logged = len(self.exit_codes()), time.monotonic(), False
        for process in self._processes:
            process.send_signal(signal.SIGTERM)
        while len(self.exit_codes()) == ended_before < len(self) and (waited := time.monotonic() - asked_at) < SAVE_SECONDS:
            if waited > STOP_SECONDS and not has_logged:
                limit, has_logged = f"waiting up to {SAVE_SECONDS / 60:g} minutes; repeat Ctrl-C to end them unsaved", True
                logger.info(f"the workers have not saved yet: {limit}")
            time.sleep(0.02)
        return self.end(STOP_SECONDS)

    def end(self, seconds: float, saving: Callable[[], bool] = lambda: False) -> dict[int, int]:
        """Waits up to ``seconds`` for all workers to end, and longer while one is ``saving``; then kills the rest.

        Returns the exit codes other than 0, in the order in which the workers ended.
        """
        codes, deadline = self.exit_codes(), time.monotonic() + seconds
        latest = deadline + SAVE_SECONDS
        while len(codes) < len(self) and time.monotonic() < min(deadline, latest):
            if saving():
                deadline = time.monotonic() + seconds
            time.sleep(0.02)
            codes |= self.exit_codes()
        self.kill()
        codes |= self.exit_codes()
        return {rank: code for rank, code in codes.items() if code}

    def kill(self) -> None:
        """Kills all workers that are left, frozen ones too."""
        for process in self._processes:
            process.send_signal(signal.SIGKILL)
        for process in self._processes:
            process.wait()


def start_workers(
    command: Sequence[str],
    folder: Path,
    size: int,
    port: int,
    address: str = "127.0.0.1",
    inside: Callable[[int, Sequence[str]], Sequence[str]] = lambda rank, command: command,
    restarts: int = 0,
    placing: Callable[[int], dict[str, str]] = lambda rank: {},
) -> Processes:
    """Starts all ranks of a run on this host. ``address`` and ``port`` are those of the rendezvous store.

    ``inside(rank, command)`` may wrap a rank's command line, to run it in a network namespace. ``placing(rank)`` then returns the
    variables of its host.
    """
    stems = log_stems(folder / "logs", range(size))

    def start(rank: int) -> subprocess.Popen[bytes]:
        info = RankInfo(rank, size, rank, size, restarts=restarts)
        python = inside(rank, [sys.executable, "-u", *command])
        return start_worker(python, folder, info.variables(address, port) | placing(rank), stems[rank], on_terminal=rank == 0)

    return Processes(start, size)


def start_worker(
    python: Sequence[str], folder: Path, variables: Mapping[str, str], stem: Path, on_terminal: bool, receives_ctrl_c: bool = True
) -> subprocess.Popen[bytes]:
    """Starts a worker's process, with its standard error in ``STEM.log`` and its standard output in ``STEM.out``.

    With ``on_terminal``, standard output goes to the terminal instead. For a user's own script, so does standard error, which has
    the progress bars.
    """
    stem.parent.mkdir(parents=True, exist_ok=True)
    environment = os.environ | variables | {SCRIPTS_FOLDER: str(folder)}
    with open(f"{stem}.log", "wb") as errors, nullcontext() if on_terminal else open(f"{stem}.out", "wb") as output:
        is_script = any(each.endswith(".py") and not re.match(r"[\w.]+=", each) for each in python)  # and no override
        files: dict[str, Any] = {
            "stdin": subprocess.DEVNULL,
            "stdout": output,
            "stderr": None if on_terminal and is_script else errors,
        }
        group = None if receives_ctrl_c else 0  # 0: a new process group, which the terminal's Ctrl-C does not reach
        return subprocess.Popen(list(python), env=dict(environment), preexec_fn=stop_with_parent, process_group=group, **files)


def log_stems(directory: Path, ranks: Iterable[int]) -> dict[int, Path]:
    """Returns each rank's log path without suffix: ``rank3``, then ``rank3.1`` and so on, so that no log is overwritten."""
    ranks = list(ranks)
    logs = (path for rank in ranks for name in (f"rank{rank}.log", f"rank{rank}.*.log") for path in directory.glob(name))
    before = [path.stem.partition(".")[2] or "0" for path in logs]
    suffix = f".{1 + max(map(int, before))}" if before else ""
    return {rank: directory / f"rank{rank}{suffix}" for rank in ranks}


@dataclass(frozen=True)
class Ending:
    """The outcome of one start of the workers: the launcher's exit code, and the reason to print."""

    code: int
    reason: str = ""
    final: bool = True
    """Whether starting the workers again would be useless."""
    wanted: bool = False
    """Whether the user has asked for this restart. It then does not count towards ``--max-restarts``."""


def start_until_final(start: Callable[[int], Ending], folder: Path, max_restarts: int) -> int:
    """Starts all workers, and restarts them after failures. Prints what happened and returns the exit code.

    ``start`` runs the workers to their end; its argument is the number of earlier starts. Each of the ``max_restarts`` restarts
    resumes from the newest complete checkpoint.
    """
    left = max_restarts
    for restarts in count():
        delete_failure_reports(folder)
        ending = start(restarts)
        if ending.final or not (left or ending.wanted):
            break
        more = "" if ending.wanted else f", {left} restart{'s' * (left > 1)} left"
        say(f"{ending.reason}; starting all workers again{more}", folder)
        left -= not ending.wanted
    return report_ending(ending, folder)


def report_ending(ending: Ending, folder: Path) -> int:
    """Prints why the run ended and, after a failure, how to continue it. Returns the exit code."""
    if ending.reason:
        say(ending.reason, folder)
    if ending.code == FAILED:
        saved = RunFolder(folder).holds_checkpoints()
        how = f"continue by {resuming_options(folder)}" if saved else "there is no checkpoint to continue from"
        say(f"logs are in {folder / 'logs'}; {how}", folder)
        for rank, report in _reports(folder).items():
            if report.get("saved"):
                say(f"rank {rank}: {report['saved']}", folder)
    return ending.code


def ending_of(failures: Mapping[int, int], folder: Path) -> Ending:
    """Returns the run's exit code, and names the worker at fault: the one that failed by itself, not by losing a peer.

    ``failures`` maps the ranks of the failed workers to their exit codes, the likeliest culprit first.
    """
    if all(code == STOPPED for code in failures.values()):
        return Ending(STOPPED)
    reports = _reports(folder)
    mistakes = [report for report in reports.values() if report["kind"] == "mistake"]
    if mistakes:
        return Ending(USERS_MISTAKE, mistakes[0]["reason"])
    culprits = [rank for rank in failures if reports.get(rank, {"kind": "died"})["kind"] != "peer"]
    culprits += [rank for rank, report in reports.items() if report["kind"] == "error"]
    rank = (culprits or sorted(failures))[0]
    late = [r for r in reports.values() if "timed out" in r["reason"].lower()]
    if late and rank not in reports:
        return Ending(FAILED, f"rank {rank} failed: it did not answer within launch.timeout", final=False)
    return Ending(FAILED, f"rank {rank} failed: {failure_reason(rank, failures[rank], folder)}", final=False)


def failure_reason(rank: int, code: int, folder: Path) -> str:
    """Returns why a worker ended: from its failure report if it wrote one, else from its exit code and its log."""
    reports = _reports(folder)
    if rank in reports:
        hint = "; when that is fixed, continue by training.resume=auto" if reports[rank]["kind"] == "disk" else ""
        return reports[rank]["reason"] + hint
    if not shutil.disk_usage(folder).free:
        return f"there is no room left in {folder}, not even to write down what happened"
    if code == -signal.SIGABRT:  # torch leaves the process no time for a report
        return ("it was aborted (SIGABRT): torch does that if nccl waits for a worker in vain, or if a script ends without "
                "dist.destroy_process_group(); its log says more")  # fmt: skip
    if code < 0:
        return _killed_by(-code)
    logs = sorted((folder / "logs").glob(f"rank{rank}.*log"), key=lambda path: path.stat().st_mtime)  # not rank 10's for rank 1
    log_lines = (
        logs[-1].read_text(errors="replace")[-10_000:].strip().splitlines() if logs else []
    )  # a script may write no report
    return f"it ended with exit code {code}" + (f": {log_lines[-1]}" if log_lines else "")


def public_failure_reason(rank: int, code: int, folder: Path) -> str:
    """Returns why a worker ended, in words that other sites may see: no text from its error or its log, and no path."""
    if reason := _reports(folder).get(rank, {}).get("public_reason"):
        return reason
    return _killed_by(-code) if code < 0 else f"it ended with exit code {code}"


def _killed_by(number: int) -> str:
    return f"it was killed by {signal.Signals(number).name if number in set(signal.Signals) else f'signal {number}'}"


def ending_by_signal(name: str, folder: Path, started: float) -> Ending:
    """Returns how the run ended after the signal ``name``: saved and stopped, or with the first worker's error.

    ``started`` is the ``time.time()`` at which the workers started. They must have received the signal, and have had time to
    save.
    """
    for rank, report in _reports(folder).items():
        return Ending(FAILED, f"stopped by {name}, and rank {rank} could not save: {report['reason']}")
    summary = folder / "summary.json"
    if not summary.exists() or summary.stat().st_mtime < started:
        return Ending(FAILED, f"stopped by {name} before there was anything to save, or before the workers could")
    if read_object(summary).get("status") == "finished":
        return Ending(DONE)
    return Ending(STOPPED, f"stopped by {name} and saved")


def delete_failure_reports(folder: Path) -> None:
    """Deletes the failure reports and rescue markers that workers have left in the run folder."""
    for report in (*folder.glob(FAILURE_REPORTS), *folder.glob(f"{RESCUING}*")):
        report.unlink()


def _is_rescuing(folder: Path) -> bool:
    """Whether a worker that has lost the others is saving its weights."""
    return any(not claim.stat().st_size for claim in folder.glob(f"{RESCUING}*"))


def _reports(folder: Path) -> dict[int, dict[str, str]]:
    reports = map(read_object, sorted(folder.glob(FAILURE_REPORTS)))
    return {report["rank"]: report for report in reports if report.keys() >= {"rank", "kind", "reason"}}


GRACE_SECONDS = 5.0
"""Time for the other workers to notice a failure and to report it."""
SAVE_SECONDS = 600.0
"""Time to save after a stop request. Workers need a step or two to agree on it, and over a thin link these can take minutes."""
STOP_SECONDS = 30.0
"""Time for the other workers to stop once one has."""


def train(command: Sequence[str], folder: Path, workers: int, max_restarts: int, is_sharded: bool | None = False) -> int:
    """Runs ``workers`` processes to their end; returns the exit code. ``command`` is what follows ``python``.

    ``is_sharded`` is whether the processes form one sharded worker. It is None for groups, and for a script, which decides that.
    """
    stop = StopRequest().listen()
    write_line(f"starting {_describe_workers(workers, is_sharded)}; run folder {folder}")  # torch's import takes long

    def start(restarts: int) -> Ending:
        store = serve_store(one_host=True)
        processes = start_workers(command, folder, workers, store.port, restarts=restarts)
        return supervise(processes, stop, folder, partial(all_or_none, processes, folder))

    return start_until_final(start, folder, max_restarts)


def _describe_workers(processes: int, is_sharded: bool | None) -> str:
    if processes == 1:
        return "1 worker"
    if is_sharded is None:
        return f"{processes} processes"
    return f"1 worker of {processes} processes" if is_sharded else f"{processes} workers"


def supervise(workers: Processes, stop: StopRequest, folder: Path, watch: Callable[[dict[int, int]], Ending | None]) -> Ending:
    """Polls the workers until the run has ended, and returns how it ended. No worker process survives this call.

    ``watch`` is called many times a second with the exit codes so far. It returns the ending, or None while the run goes on. If
    ``stop`` is set before the end, the workers save and stop.
    """
    started = time.time()
    warnings = WarningRelay(folder / "logs")
    try:
        while (ending := watch(workers.exit_codes())) is None:
            warnings.show_new()
            if stop.signal is not None:
                delete_failure_reports(folder)  # earlier failures no longer matter, only whether the workers can save
                codes = workers.stop()
                if codes and set(codes.values()) == {STOPPED}:  # a user's script may keep its run elsewhere
                    return Ending(STOPPED, f"stopped by {stop.signal} and saved")
                return ending_by_signal(stop.signal, folder, started)
            time.sleep(0.02)
        return ending
    finally:
        workers.kill()
        warnings.show_new(now=True)


def all_or_none(workers: Processes, folder: Path, codes: dict[int, int]) -> Ending | None:
    """The ``watch`` of a run that needs all of its workers: returns the ending, or None while the run goes on.

    After a failure, the other workers are ended. A worker that has to be killed can be the culprit too: it may have been frozen.
    """
    if first := next((code for code in codes.values() if code), None):
        seconds = STOP_SECONDS if first == STOPPED else GRACE_SECONDS
        return ending_of(workers.end(seconds, partial(_is_rescuing, folder)), folder)
    return Ending(DONE) if len(codes) == len(workers) else None
