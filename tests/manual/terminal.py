"""A reader's terminal in an empty folder: it runs the manual's commands, with few steps and without a network.

Python is forked from the kit's server, which has imported torch. So are the workers of ``torchrun`` and ``--workers``:
they get torchrun's variables and the rest of the command. tests/launch has the launchers themselves.
"""

import json
import os
import runpy
import shlex
import sys
import tempfile
from pathlib import Path
from string import Template
from unittest.mock import patch

import pytest
from torch.distributed.run import get_args_parser

from disttrain.cli.emulation.network import check_machine
from disttrain.core.errors import UserError
from tests.huggingface_variables import set_variables
from tests.kit import WorkerFailed, run_workers
from tests.launch.launchers import ROOT, Launched

TIMEOUT_SECONDS = 400
FEW_STEPS = ["training.steps=16", "training.validation_batches=1", "recording.trace_from=0", "recording.report=false"]
FEW_ROUNDS = ["federated.rounds=3", "recording.report=false"]
OF_A_RANK = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_USE_AGENT_STORE")
PROGRAMS = {"disttrain", "python", "torchrun", "mpiexec", "sudo", "export"}


def installs(words):
    """Whether a command sets up the environment, or starts the tests. `make test` and tests/test_wheel.py do these."""
    return words[0] in ("make", "source") or words[:2] == ["pip", "install"] or words[:3] == ["python3", "-m", "venv"]


def trains_by_config(words):
    is_training = {"train", "simulate", "emulate", "federated", "disttrain.launch.mpi"} & set(words)
    return bool(is_training) and any(word.endswith(".yaml") for word in words)


def shrunk(words):
    if words[:2] == ["disttrain", "compare"] and "--steps" not in words:
        return [*words, "--steps", "24"]
    if not trains_by_config(words):
        return words
    settings = FEW_ROUNDS if "federated" in words else FEW_STEPS
    keys = {"training.epochs", *(setting.partition("=")[0] for setting in settings)}
    return [*(word for word in words if word.partition("=")[0] not in keys), *settings]


def forks_for(words):
    """Returns the number of ranks that a command has, or None if it is one plain process, and Python's arguments."""
    if words[0] == "torchrun":
        given = get_args_parser().parse_args([word.replace("$NODE", "0") for word in words[1:]])
        arguments = ["-m"] * given.module + [given.training_script, *given.training_script_args]
        return int(given.nnodes.split(":")[0]) * int(given.nproc_per_node), arguments
    if words[0] == "python":
        return None, words[1:]
    if words[1] == "train" and trains_by_config(words) and [word for word in words if word.startswith("--")] == ["--workers"]:
        at = words.index("--workers")
        return int(words[at + 1]), ["-m", *words[:at], *words[at + 2 :]]
    return None, ["-m", *words]


class Terminal:
    def __init__(self, server, scratch):
        self.server = server
        self.scratch = scratch
        self.said = ""
        self.variables = {
            "HOST": "127.0.0.1",
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "XDG_CACHE_HOME": str(scratch),
            "HF_HOME": str(scratch / "huggingface"),
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "WANDB_ERROR_REPORTING": "false",
        }

    def type(self, line):
        self.run(shlex.split(line))

    def run(self, words):
        """Runs a command, which must succeed. One that trains must finish a run."""
        if words[0] == "export":
            self.variables |= dict(word.split("=") for word in words[1:])
            return
        words = shrunk([Template(word).safe_substitute(self.variables) for word in words])
        before = finished_runs()
        if words[0] in ("sudo", "mpiexec") or {"federated", "--workers"} <= set(words):  # a daemon may have no such children
            self.wait_for(self.start(words))
        else:
            ranks, arguments = forks_for(words)
            self.call(ranks, python, arguments)
        assert not trains_by_config(words) or finished_runs() - before, f"{shlex.join(words)} has finished no run:\n{self.said}"

    def start(self, words):
        """Starts a command as a process of its own."""
        if words[0] == "sudo":
            try:
                check_machine()
            except UserError as error:
                pytest.skip(str(error))
            words = words[1:]
        return Launched(words, self.variables)

    def wait_for(self, launched):
        code, output, errors = launched.end(TIMEOUT_SECONDS)
        self.said = output + errors
        assert code == 0, self.said

    def call(self, ranks, function, *arguments):
        """Returns the results of ``function`` in so many ranks, or in one process that is no rank."""
        folder = Path(tempfile.mkdtemp(dir=self.scratch))
        output = folder / "output"
        output.touch()
        given = (output, self.variables, ranks, function, arguments)
        try:
            return run_workers(self.server, folder, ranks or 1, _in_terminal, *given, timeout=TIMEOUT_SECONDS)
        except WorkerFailed as error:
            raise AssertionError(f"{arguments}\n{output.read_text()}\n{error}") from None
        finally:
            self.said = output.read_text()


def finished_runs():
    return {path for path in Path().rglob("summary.json") if json.loads(path.read_text())["status"] == "finished"}


def _in_terminal(output, variables, ranks, function, arguments):
    set_variables(variables)
    for name in () if ranks else OF_A_RANK:
        del os.environ[name]
    with output.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    try:
        return function(*arguments)
    finally:
        sys.stdout.flush()


def python(arguments):
    """Does what ``python ARGUMENTS`` does, but stays alive to tell the exit code."""
    is_module = arguments[0] == "-m"
    sys.argv = arguments[is_module:]
    sys.path.insert(0, os.getcwd())
    code = 0
    try:
        with patch("disttrain.launch.worker.leave", sys.exit):
            (runpy.run_module if is_module else runpy.run_path)(sys.argv[0], run_name="__main__")
    except SystemExit as end:
        code = end.code
    assert not code, f"exit code {code}"
