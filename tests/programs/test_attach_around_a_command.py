"""``disttrain attach`` and ``profile`` around a command: its variables, its tools, a lost search path, and a quick start."""

import ast
import os
import subprocess
import sys
import sysconfig
import time
import venv
from contextlib import suppress
from pathlib import Path

import pytest

from disttrain.cli import main
from disttrain.core.errors import UserError
from disttrain.programs.attaching import checking, setting_names
from disttrain.programs.attaching.instructions import Instructions
from disttrain.programs.attaching.layers import AttachedLayers, layers_of
from disttrain.programs.attaching.lookout import is_unreached
from disttrain.programs.attaching.setting_names import refuse_misspellings
from disttrain.programs.attaching.startup import sitecustomize
from docs import write_setting_names
from tests.launch.launchers import Launched, finished
from tests.programs.plain_programs import DISTTRAIN, LOOP, ONE_HOST
from tests.waiting import wait_until

ATTACH = [*DISTTRAIN, "attach"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def ended(capfd, *words):
    with pytest.raises(SystemExit) as end:
        main(list(map(str, words)))
    return end.value.code, *capfd.readouterr()


# --- variables -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("verb", [["attach", "A=1", "strategy.name=quantized"], ["profile", "A=1"]])
def test_variables_before_the_command_work_as_in_a_shell(capfd, monkeypatch, verb):
    monkeypatch.setenv("NNODES", "1")
    Path("bin").mkdir()
    Path("bin/train").write_text('#!/bin/sh\necho "got $A $NNODES [$EMPTY] $no_proxy $PYTHONPATH" >&2\n')
    Path("bin/train").chmod(0o755)
    before = dict(os.environ)
    _, _, errors = ended(capfd, *verb, "NNODES=2", "EMPTY=", "no_proxy=a=b,c/d", "PATH=bin", "PYTHONPATH=own", "train")
    got = next(line for line in errors.splitlines() if line.startswith("got "))
    assert got.startswith("got 1 2 [] a=b,c/d /")
    assert got.endswith(":own")
    assert "/disttrain-instructions." in got
    assert "no_proxy is no setting, so the command gets it as a variable" in errors
    assert dict(os.environ) == before


# --- the start -------------------------------------------------------------------------------------------------------------


def test_the_names_of_settings_are_up_to_date():
    assert setting_names.FILE.read_text() == write_setting_names.setting_names(), "write them again: make reference"
    assert sorted(AttachedLayers.model_fields) == list(setting_names.SECTIONS)


@pytest.mark.parametrize(
    "words",
    [
        "strategy.name=quantised",
        "strategy=ecotrol",
        "strategy.name=quantized strategy.bitz=2",
        "strategy.name=econtrol strategy.compresor.bits=2",
        "optimizer.name=cosmoss optimizer.lr=1",
        "stratgy.name=co2 stratgy.period=3",
    ],
)
def test_a_misspelling_gets_the_message_of_the_full_check(words):
    with pytest.raises(UserError) as quick:
        refuse_misspellings(words.split())
    with pytest.raises(UserError) as full:
        layers_of(words.split())
    # Other tests register classes of their own.
    assert str(quick.value).partition("registered: ")[0] == str(full.value).partition("registered: ")[0]


def test_no_word_of_ours_or_of_a_users_module_is_taken_for_a_misspelling():
    for section, keys_by_name in setting_names.setting_names().keys.items():
        for name, keys in keys_by_name.items():
            refuse_misspellings([f"{section}={name}", *(f"{section}.{key}=1" for key in keys)])
    refuse_misspellings(["imports=[mine]", "strategy.name=quantized2"])


def imports_torch(*words):
    program = "import atexit, sys; atexit.register(lambda: print('torch' in sys.modules)); from disttrain.cli import main; main()"
    done = subprocess.run([sys.executable, "-c", program, "attach", *words, "true"], capture_output=True, text=True)
    return done.returncode, done.stdout == "True\n"


def test_the_command_imports_torch_neither_for_a_misspelling_nor_for_settings_that_have_passed():
    settings = ("strategy.name=quantized", "strategy.bits=2")
    assert imports_torch("strategy.name=quantised") == (2, False)
    assert checking.checked_strategy(settings, joins=False) == "quantized"
    assert imports_torch(*settings) == (0, False)


def test_only_the_very_settings_that_have_passed_are_remembered(monkeypatch):
    assert checking.checked_strategy(["strategy.name=ddp"], joins=False) == "ddp"
    for _ in range(2):
        with pytest.raises(UserError, match="needs the same workers"):
            checking.checked_strategy(["strategy.name=ddp"], joins=True)
    monkeypatch.setenv("XDG_CACHE_HOME", os.devnull)
    assert checking.checked_strategy(["strategy.name=ddp"], joins=False) == "ddp"


# --- processes that are not ours ---------------------------------------------------------------------------------------------


@pytest.fixture
def other_python(tmp_path):
    """A Python that has torch, and no disttrain."""
    venv.create(tmp_path / "other", symlinks=True)
    (packages,) = (tmp_path / "other").glob("lib/*/site-packages")
    for each in Path(sysconfig.get_path("purelib")).iterdir():
        if "disttrain" not in each.name:
            (packages / each.name).symlink_to(each)
    return tmp_path / "other/bin/python"


TOOL = """
import torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
torch.optim.SGD(model.parameters())
torch.save(model, "whole.pt")
torch.load("whole.pt", weights_only=False)(torch.ones(2))
dist.destroy_process_group()
print("the tool has ended")
"""


@pytest.mark.parametrize("verb", ["attach", "profile"])
def test_a_tool_of_another_environment_is_left_alone(other_python, verb):
    Path("tool.py").write_text(TOOL)
    _, output, errors = finished([*DISTTRAIN, verb, other_python, "tool.py"], environment={"PYTHONPATH": ""})
    assert "the tool has ended" in output + errors
    assert "lacks disttrain" not in errors


def test_the_file_that_every_python_runs_has_the_syntax_of_an_old_one():
    tree = ast.parse(Path(sitecustomize.__file__).read_text(), feature_version=(3, 6))
    annotations = [each for node in ast.walk(tree) for name in ("annotation", "returns") if (each := getattr(node, name, None))]
    assert not [ast.unparse(each) for each in annotations if not isinstance(each, ast.Constant | ast.Name)]


@pytest.mark.slow
def test_a_training_in_another_environment_is_told_what_it_lacks(other_python):
    Path("train.py").write_text(LOOP)
    code, _, errors = finished([*ATTACH, other_python, *ONE_HOST[1:], "train.py", "out"], environment={"PYTHONPATH": ""})
    assert code
    assert "which lacks disttrain, or has an older release: install this one there" in errors


WAITS = """
import os, time, torch
open("loaded", "w").close()
while not os.path.exists("go"):
    time.sleep(0.05)
"""


@pytest.mark.parametrize("start", ['PYTHONPATH=. "$0"', 'PYTHONPATH=own:$PYTHONPATH "$0"', '"$0" -E'])
def test_a_program_that_disttrain_has_not_reached_is_named_while_it_runs(start):
    Path("train.py").write_text(WAITS)
    Path("own").mkdir()
    Path("own/sitecustomize.py").touch()
    checking.checked_strategy((), joins=False)
    launched = Launched([*ATTACH, "sh", "-c", f"{start} train.py", sys.executable])
    try:
        warning = next(line for line in launched.process.stderr if "warning" in line)
    finally:
        Path("go").touch()
    assert "train.py` runs torch without disttrain" in warning
    assert launched.end(60)[0] == 0


COMPILES = """
import os, time
os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = "2"
import psutil
from torch._inductor.async_compile import AsyncCompile
AsyncCompile.wakeup()  # as for the first input on a GPU
(helper,) = psutil.Process().children()
while not any("libtorch_python" in each.path for each in helper.memory_maps()):
    time.sleep(0.1)
time.sleep(5)
"""


@pytest.mark.slow
def test_the_helpers_of_torch_compile_are_not_called_unreached():
    Path("train.py").write_text(COMPILES)
    status, _, errors = Launched([*ATTACH, sys.executable, "train.py"]).end(120)
    assert status == 0, errors
    assert "runs torch without disttrain" not in errors


def test_a_program_that_keeps_the_search_path_is_not_blamed_and_its_own_sitecustomize_runs():
    Path("train.py").write_text(f"{WAITS}time.sleep(3)")
    Path("sitecustomize.py").write_text("print('mine')")
    checking.checked_strategy((), joins=False)
    launched = Launched([*ATTACH, "sh", "-c", 'PYTHONPATH=$PYTHONPATH:. "$0" train.py', sys.executable])
    wait_until(Path("loaded").exists, 100)
    Path("go").touch()
    code, output, errors = launched.end(60)
    assert (code, output, "without disttrain" in errors) == (0, "mine\n", False)


def test_a_process_keeps_its_mark_while_it_ends():
    path = os.pathsep.join([os.path.dirname(sitecustomize.__file__), f"{sitecustomize.MARK}attach."])
    with subprocess.Popen([sys.executable, "-c", "import torch"], env=os.environ | {"PYTHONPATH": path}) as process:
        while process.poll() is None:
            with suppress(ProcessLookupError):  # it has just ended
                assert not is_unreached(process.pid)
            time.sleep(0.01)
    assert process.returncode == 0


ENGINE = """
import sys
import torch.distributed as dist

def start():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    print("has disttrain:", "disttrain" in sys.modules)
"""


@pytest.mark.parametrize(("package", "is_left_alone"), [("vllm", True), ("trainer", False)])
def test_the_process_of_an_inference_engine_is_left_alone(tmp_path, package, is_left_alone):
    (tmp_path / f"{package}.py").write_text(ENGINE)
    environment = Instructions("attach", str(tmp_path)).environment()
    command = [sys.executable, "-c", f"import {package}; {package}.start()"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert f"has disttrain: {not is_left_alone}" in done.stdout, done.stderr
