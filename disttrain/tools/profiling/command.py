"""Runs the user's command until its trial has ended, and prints the findings."""

import json
import os
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, NamedTuple

from disttrain.core.errors import UserError
from disttrain.core.log import logger, write_line
from disttrain.tools.attaching.arguments import Arguments
from disttrain.tools.attaching.instructions import Instructions
from disttrain.tools.attaching.users_command import resolved
from disttrain.tools.profiling.findings import NEEDED, findings_of
from disttrain.tools.profiling.guard.arrival import is_unguarded
from disttrain.tools.profiling.guard.supervisor import run_guarded
from disttrain.tools.profiling.report import advice_lines, block_lines
from disttrain.worlds.process.shutdown import DONE, FAILED, USERS_MISTAKE

EXAMPLE = "disttrain profile torchrun --nproc-per-node 2 train.py"
NO_MODEL = (
    "the command has ended, and on this host it has trained no model in torch's DDP or FSDP2 or in DeepSpeed, so there was "
    "nothing to time. Start it on several processes, as you train. A script that sets PYTHONPATH must keep its earlier value"
)
NO_EXCHANGE = (
    "the program's optimizer steps on, but no gradients pass through torch's DDP or FSDP2, so there is nothing to time. Start it "
    "on several processes, as you train. A program that averages its gradients by hand cannot be profiled"
)
BY_A_DAEMON = ("srun", "sbatch", "qsub", "bsub", "ssh", "docker", "podman", "kubectl")
"""Programs that have the command started by somebody else."""
OUT_OF_REACH = (
    "{0} starts the program where disttrain can neither end it nor undo what it writes: put `disttrain profile` after {0} and "
    "its options, directly before the command that trains"
)
WHERE_TO_LOOK = (
    "Its own output says why. A trial keeps no new log file, so let it print to the terminal. If it has lost a connection, look "
    "at the other hosts' output: one of them has failed first"
)
STEPS_NEEDED = "A trial needs 12 steps, and 64 for all of its turns"


class CommandsEnd(NamedTuple):
    """How the command has ended."""

    results: dict[str, Any] | None
    """None if no process on this host has built a model."""
    reason: str
    """Why the trial has ended the command; empty if it has not."""
    code: int
    interruption: str
    """Why the guard has ended the command, with the name of a file; empty if it has not."""

    @property
    def has_failed(self) -> bool:
        return not (self.reason or self.interruption) and self.code != DONE

    @property
    def cause(self) -> str:
        if self.has_failed:
            return f"the command has failed with exit code {self.code}"
        if self.interruption:
            return "the program was about to change a file for good"
        return "its model has stopped exchanging gradients" if self.reason == "no exchange" else "the program has ended"


def profile(words: Sequence[str], as_json: bool) -> int:
    arguments = Arguments.of(words)
    if arguments.settings:
        raise UserError(f"profile tries the strategies itself, and takes no settings: remove {arguments.settings[0]}")
    with arguments.variables_set():
        return _profile(resolved(arguments.command, EXAMPLE), words, as_json)


def _profile(command: Sequence[str], words: Sequence[str], as_json: bool) -> int:
    if (launcher := os.path.basename(command[0])) in BY_A_DAEMON and not is_unguarded():
        raise UserError(OUT_OF_REACH.format(launcher))
    end = _try(command)
    if end.has_failed:
        logger.error(f"{end.cause} before the trial was over. {WHERE_TO_LOOK}")
        return USERS_MISTAKE if end.code == USERS_MISTAKE else FAILED
    _refuse_too_few_turns(end)
    if os.environ.get("LOCAL_RANK", "0") == "0":
        _print(end, words, as_json)
    return DONE


def _refuse_too_few_turns(end: CommandsEnd) -> None:
    if end.results is not None and {turn["exchange"] for turn in end.results["turns"]} >= NEEDED:
        return
    if end.interruption:
        raise UserError(f"{end.interruption}. Give the program an empty folder for its output")
    if end.reason == "no exchange":
        raise UserError(NO_EXCHANGE)
    if end.results is None:
        raise UserError(NO_MODEL)
    raise UserError(f"the program has ended too early. {STEPS_NEEDED}: let it train that long")


def _print(end: CommandsEnd, words: Sequence[str], as_json: bool) -> None:
    assert end.results is not None
    if refusal := end.results.get("refusal"):
        logger.warning(f"no strategy could be timed: {refusal}")
    if end.interruption:
        logger.warning(f"the trial was ended early, because {end.interruption}")
    findings = findings_of(end.results, cut_short="" if end.reason == "finished" else end.cause)
    if as_json:
        write_line(json.dumps(asdict(findings)))
    else:
        write_line("\n".join(["", *block_lines(findings), "", *advice_lines(findings, words)]))


def _try(command: Sequence[str]) -> CommandsEnd:
    with tempfile.TemporaryDirectory(prefix="disttrain-") as folder:
        instructions = Instructions("profile", folder)
        end = run_guarded(command, instructions)
        results = json.loads(instructions.results.read_text()) if instructions.results.exists() else None
        reason = instructions.ended.read_text() if instructions.ended.exists() else ""
        return CommandsEnd(results, reason, end.code, end.interruption)
