"""A script, a launcher's command or another tool's file in the place of a config gets one message, which says what to run."""

import shlex
from pathlib import Path

import pytest

from disttrain.cli import main
from disttrain.cli.commands import app
from disttrain.launch.not_a_config import refuse_a_program
from disttrain.launch.worker import work
from disttrain.worlds.process.shutdown import StopRequest

OTHER_TOOLS = {
    "TRL": "model_name_or_path: a/b\ndataset_name: c\nlearning_rate: 2e-5\npacking: true\noutput_dir: out\n",
    "Axolotl": "base_model: a/b\ndatasets: [{path: c}]\noptimizer: adamw_torch\nmicro_batch_size: 2\n",
}


@pytest.fixture
def answer(capsys, tmp_path, monkeypatch):
    """Returns the lines with which a command is refused."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("for step in range(3):\n    if step: print(step)\n")
    Path("run.sh").write_text("torchrun train.py\n")

    def run(line):
        with pytest.raises(SystemExit, match=r"^2$"):
            main(shlex.split(line))
        return capsys.readouterr().err.splitlines()

    return run


@pytest.mark.parametrize("command", ["plan", "compare", "simulate"])
@pytest.mark.parametrize(
    "words",
    [
        "train.py --workers 2",
        "train.py --learning_rate 1e-4",
        "--workers 2 train.py",
        "--workers=2 run.sh",
        "missing.py",
        "torchrun --nproc-per-node 2 train.py",
        "accelerate launch train.py",
        "/opt/env/bin/python3.12 -m package.train",
    ],
)
def test_the_owner_of_a_program_is_sent_to_profile(answer, command, words):
    (line,) = answer(f"{command} {words}")
    assert f"{command} takes a config and no script" in line
    assert "`disttrain profile COMMAND`" in line


@pytest.mark.parametrize(
    ("words", "fix"),
    [
        ("compare --json train.py", "disttrain profile"),
        ("plan train.py --step-time 1s", "disttrain profile"),
        ("federated train.py", "disttrain.federate()"),
        ("config show train.py", "disttrain init"),
        ("train run.sh", "disttrain attach"),
        ("train torchrun --nnodes 2 train.py", "disttrain attach"),
        ("emulate torchrun train.py", "without a launcher"),
    ],
)
def test_each_command_names_its_own_cure(answer, words, fix):
    (line,) = answer(words)
    assert fix in line


def test_a_worker_of_mpi_refuses_a_script(capsys):
    assert work(["train.py"], StopRequest()).code == 2
    assert "takes a config and no script" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words",
    [
        "train train.py --epochs 3",
        "emulate --workers 2 train.py",
        "attach torchrun train.py",
        "data prepare train.py --suffixes .py",
        "plan run.yaml data.paths=train.py",
        "plan module.py:function",
        "plan owner/model --step-time 1s",
        "plan accelerate --step-time 1s",
        "plan trl",
        "compare --output python run.yaml",
        "plan train.py --help",
        "config train.py",
        "train.py",
    ],
)
def test_other_lines_are_left_to_the_parser(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    Path("accelerate").mkdir()
    Path("trl").write_text("{}")
    assert refuse_a_program(app, words.split()) is None


@pytest.mark.parametrize("command", ["plan", "compare"])
@pytest.mark.parametrize("tool", OTHER_TOOLS)
def test_another_tools_file_gets_one_message(answer, command, tool):
    Path("sft.yaml").write_text(OTHER_TOOLS[tool])
    (line,) = answer(f"{command} sft.yaml")
    assert "sft.yaml has another tool's settings" in line
    assert "`disttrain profile COMMAND`" in line
    assert "write model.path" in answer("config show sft.yaml")[0]


def test_a_config_of_ours_keeps_the_message_for_each_foreign_key(answer):
    Path("run.yaml").write_text("model: {}\ntraining: {}\nlearning_rate: 1e-4\nmax_steps: 3\n")
    assert [line.rpartition("write ")[2] for line in answer("plan run.yaml")] == ["optimizer.lr", "training.steps"]
