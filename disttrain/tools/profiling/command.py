"""Runs the user's command until its trial has ended, kills all of its processes, and prints the findings."""

import ctypes
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from typing import Any, NamedTuple

import psutil

from disttrain.core.errors import UserError
from disttrain.core.log import STDERR, logger, write_line
from disttrain.tools.attaching.arguments import Arguments
from disttrain.tools.attaching.instructions import Instructions
from disttrain.tools.attaching.users_command import POLL_SECONDS, as_in_a_shell, handling, resolved, start
from disttrain.tools.profiling.findings import NEEDED, findings_of
from disttrain.tools.profiling.report import advice_lines, block_lines
from disttrain.worlds.process.shutdown import DONE, FAILED, STOP_SIGNALS, USERS_MISTAKE

EXAMPLE = "disttrain profile torchrun --nproc-per-node 2 train.py"
NO_MODEL = (
    "the command has ended, and on this host it has trained no model in torch's DDP or FSDP2, so there was nothing to time. "
    "Start it on several processes, as you train. If a launcher such as srun starts those on other hosts, write "
    "`disttrain profile` after the launcher's options"
)
INTERRUPTIONS = {
    "saved": "the program was about to save",
    "overwritten": "the program was about to delete or replace an older file",
}
STEPS_NEEDED = "A trial needs 28 steps, and 64 for all of its rows"


class CommandsEnd(NamedTuple):
    """How one start of the command has ended."""

    results: dict[str, Any] | None
    """None if no process on this host has built a model."""
    reason: str
    """Why the trial has ended the command; empty if it has not."""
    code: int

    @property
    def has_failed(self) -> bool:
        return not self.reason and self.code != DONE

    @property
    def cause(self) -> str:
        if self.has_failed:
            return f"the command has failed with exit code {self.code}"
        return INTERRUPTIONS.get(self.reason, "the program has ended")


def profile(words: Sequence[str], as_json: bool) -> int:
    arguments = Arguments.of(words)
    if arguments.settings:
        raise UserError(f"profile tries the strategies itself, and takes no settings: remove {arguments.settings[0]}")
    with arguments.variables_set():
        return _profile(resolved(arguments.command, EXAMPLE), words, as_json)


def _profile(command: Sequence[str], words: Sequence[str], as_json: bool) -> int:
    first = _try(command, shards_inside_hosts=False)
    if first.has_failed:
        logger.error(f"{first.cause} before the trial was over. Its own output says why. If it has lost a connection, look at "
                     "the other hosts' output: one of them has failed first")  # fmt: skip
        return USERS_MISTAKE if first.code == USERS_MISTAKE else FAILED
    if first.results is None:
        raise UserError(NO_MODEL)
    if not first.results["exchanges"].keys() >= NEEDED:
        raise UserError(f"{first.cause} too early. {STEPS_NEEDED}: let it train that long before it saves or ends")
    last, setting = first, first.results["setting"]
    if first.reason == "finished" and setting["hosts"] > 1 and not setting["takes_strategies"]:
        logger.info("the command starts once more, with the model sharded inside each host, as `disttrain attach` would do it")
        last = _try(command, shards_inside_hosts=True)
    if os.environ.get("LOCAL_RANK", "0") == "0":
        _print(first, last, words, as_json)
    return DONE


def _print(first: CommandsEnd, last: CommandsEnd, words: Sequence[str], as_json: bool) -> None:
    assert first.results is not None
    if refusal := (last.results or {}).get("refusal"):
        logger.warning(f"no strategy could be timed: {refusal}")
    cut_short = "" if last.reason == "finished" else last.cause
    findings = findings_of(first.results, None if last is first else last.results, cut_short)
    if as_json:
        write_line(json.dumps(asdict(findings)))
    else:
        write_line("\n".join(["", *block_lines(findings), "", *advice_lines(findings, words)]))


def _try(command: Sequence[str], shards_inside_hosts: bool) -> CommandsEnd:
    with tempfile.TemporaryDirectory(prefix="disttrain-") as folder:
        instructions = Instructions("profile", folder, shards_inside_hosts=shards_inside_hosts)
        with _killing_what_is_started():
            process = start(command, instructions.environment(), stdout=STDERR)  # stdout is for the findings
            while process.poll() is None and not instructions.ended.exists():
                time.sleep(POLL_SECONDS)
            code = as_in_a_shell(process.returncode or DONE)
        process.wait()
        if process.returncode != DONE:
            write_line("", sys.stderr)  # its last line may be a progress bar
        results = json.loads(instructions.results.read_text()) if instructions.results.exists() else None
        return CommandsEnd(results, instructions.ended.read_text() if instructions.ended.exists() else "", code)


@contextmanager
def _killing_what_is_started() -> Iterator[None]:
    """Context at whose end all new descendants are killed, also after a request to stop. They get no chance to save."""
    earlier = set(psutil.Process().children(recursive=True))
    heeded = [number for number in STOP_SIGNALS if signal.getsignal(number) != signal.SIG_IGN]  # nohup ignores one
    _adopt_orphans(True)
    try:
        with handling(heeded, lambda number: sys.exit(128 + number)):
            yield
    finally:
        while living := [each for each in psutil.Process().children(recursive=True) if each not in earlier and _is_alive(each)]:
            _kill_together(living)
        _adopt_orphans(False)


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        process.send_signal(0)  # fails for another user's process, which cannot be killed either
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    return False


def _kill_together(processes: Sequence[psutil.Process]) -> None:
    """Stops all first, so that none reacts to the death of another."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for each in processes:
            with suppress(psutil.Error):
                each.send_signal(number)
    time.sleep(POLL_SECONDS)


def _adopt_orphans(adopts: bool) -> None:
    """Makes processes whose parent has died the children of this one, so that they are found. Linux only."""
    if sys.platform == "linux":
        set_child_subreaper = 36  # PR_SET_CHILD_SUBREAPER of prctl(2)
        ctypes.CDLL(None).prctl(set_child_subreaper, int(adopts), 0, 0, 0)
