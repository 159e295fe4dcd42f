"""Runs the user's command until its trial has ended, and prints the findings."""

import json
import os
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, NamedTuple, NoReturn

from disttrain.core.errors import UserError
from disttrain.core.log import logger, write_line
from disttrain.programs.attaching.arguments import Arguments
from disttrain.programs.attaching.instructions import Instructions
from disttrain.programs.attaching.startup.sitecustomize import MARK
from disttrain.programs.attaching.users_command import resolved
from disttrain.programs.profiling.findings import NEEDED, findings_of
from disttrain.programs.profiling.guard.absence import BY_A_DAEMON, OUT_OF_REACH
from disttrain.programs.profiling.guard.arrival import ON_RAY, REFUSALS, is_unguarded
from disttrain.programs.profiling.guard.supervisor import GuardedEnd, run_guarded
from disttrain.programs.profiling.report import advice_lines, block_lines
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
INNER_PROFILE = "this `disttrain profile` is inside the command of another: write it only once"
SAVES_EARLY = (
    "the program saves weights too early. A trial ends before that, so that its weights can replace no checkpoint. "
    "{}: let it save later, as by `--save_steps 500`, and run a tool that converts weights beforehand"
)
NEEDS_OLDER_FILES = (
    "A trial changes no older file, and the program may have needed that for {}. Give it an empty folder for its output, and new "
    "files for its databases, or remove what it would remove"
)
MOST_NAMED = 3
WHERE_TO_LOOK = (
    "Its own output says why. A trial keeps no log file, so let it print to the terminal. If it has lost a connection, look "
    "at the other hosts' output: one of them has failed first"
)
STEPS_NEEDED = "A trial needs 12 steps, and 64 for all of its turns"


class CommandsEnd(NamedTuple):
    """How the command has ended."""

    results: dict[str, Any] | None
    """None if no process on this host has built a model."""
    reason: str
    """Why the trial has ended the command; empty if it has not."""
    guarded: GuardedEnd

    @property
    def has_failed(self) -> bool:
        return not (self.reason or self.guarded.interruption) and self.guarded.code != DONE

    @property
    def has_enough_turns(self) -> bool:
        return self.results is not None and {turn["exchange"] for turn in self.results["turns"]} >= NEEDED

    @property
    def older_files(self) -> str:
        """Names those for whose sake the program may have failed or ended."""
        return _some_of([*reversed(self.guarded.read_only), *reversed(self.guarded.withheld)])

    @property
    def cause(self) -> str:
        if self.has_failed:
            return f"the command has failed with exit code {self.guarded.code}"
        if self.guarded.interruption:
            return "the program could not go on without harm to a file"
        causes = {"no exchange": "its model has stopped exchanging gradients", "saving": "the program was about to save weights"}
        return causes.get(self.reason, "the program has ended")


def _some_of(paths: Sequence[str]) -> str:
    more = f" and {len(paths) - MOST_NAMED} more" if len(paths) > MOST_NAMED else ""
    return ", ".join(paths[:MOST_NAMED]) + more


def profile(words: Sequence[str], as_json: bool) -> int:
    arguments = Arguments.of(words)
    for setting in arguments.settings:
        if not setting.startswith(("optimizer.", "optimizer=")):
            raise UserError(f"profile tries the strategies itself, and takes only an optimizer's settings: remove {setting}")
    with arguments.variables_set():
        command = resolved(arguments.command, EXAMPLE)
        if arguments.settings:
            _check_optimizer(arguments.settings)
        return _profile(command, arguments.settings, words, as_json)


def _check_optimizer(settings: Sequence[str]) -> None:
    from disttrain.optim.inside_adamw import for_a_programs_adamw  # these import torch
    from disttrain.programs.attaching.layers import layers_of

    if (optimizer := layers_of(settings).optimizer) is not None:
        for_a_programs_adamw(optimizer)


def _profile(command: Sequence[str], settings: tuple[str, ...], words: Sequence[str], as_json: bool) -> int:
    if f"{MARK}profile." in os.environ.get("PYTHONPATH", ""):
        raise UserError(INNER_PROFILE)
    if (launcher := os.path.basename(command[0])) in ("srun", *BY_A_DAEMON) and not is_unguarded():
        raise UserError(OUT_OF_REACH.format(launcher))
    if launcher == "ray":
        raise UserError(REFUSALS[ON_RAY])
    end = _try(command, settings)
    if end.has_failed and not end.older_files:
        logger.error(f"{end.cause} before the trial was over. {WHERE_TO_LOOK}")
        return USERS_MISTAKE if end.guarded.code == USERS_MISTAKE else FAILED
    if not end.has_enough_turns:
        _refuse_too_few_turns(end)
    if os.environ.get("LOCAL_RANK", "0") == "0":
        _print(end, words, as_json)
    return DONE


def _refuse_too_few_turns(end: CommandsEnd) -> NoReturn:
    if end.guarded.interruption:
        raise UserError(end.guarded.interruption)
    if end.has_failed:
        raise UserError(f"{end.cause} before the trial was over. {NEEDS_OLDER_FILES.format(end.older_files)}. {WHERE_TO_LOOK}")
    if end.reason == "saving":
        raise UserError(SAVES_EARLY.format(STEPS_NEEDED))
    if end.reason == "no exchange":
        raise UserError(NO_EXCHANGE)
    if end.results is None:
        raise UserError(NO_MODEL)
    raise UserError(f"the program has ended too early. {STEPS_NEEDED}: let it train that long")


def _print(end: CommandsEnd, words: Sequence[str], as_json: bool) -> None:
    assert end.results is not None
    if refusal := end.results.get("refusal"):
        logger.warning(f"no strategy could be timed: {refusal}")
    if end.guarded.interruption:
        logger.warning(f"the trial was ended early, because {end.guarded.interruption}")
    elif end.has_failed:
        logger.warning(f"{end.cause}. {NEEDS_OLDER_FILES.format(end.older_files)}")
    elif end.guarded.withheld:
        logger.info(f"the program's changes to older files were left out: {_some_of(end.guarded.withheld)}")
    findings = findings_of(end.results, cut_short="" if end.reason == "finished" else end.cause)
    if as_json:
        write_line(json.dumps(asdict(findings)))
    else:
        write_line("\n".join(["", *block_lines(findings), "", *advice_lines(findings, words)]))


def _try(command: Sequence[str], settings: tuple[str, ...]) -> CommandsEnd:
    with tempfile.TemporaryDirectory(prefix="disttrain-") as folder:
        instructions = Instructions("profile", folder, settings)
        end = run_guarded(command, instructions)
        results = json.loads(instructions.results.read_text()) if instructions.results.exists() else None
        reason = instructions.ended.read_text() if instructions.ended.exists() else ""
        return CommandsEnd(results, reason, end)
