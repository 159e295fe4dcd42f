"""`disttrain init` writes files that load, overwrites nothing, and the docs' commands work without a checkout."""

import gzip
import json
import warnings
from functools import partial
from pathlib import Path

import pytest

import disttrain
from disttrain.cli.commands import app
from disttrain.config import load_config
from disttrain.core.errors import install_hint
from disttrain.launch.exit_codes import exit_code_of
from tests.launch.launchers import ENVIRONMENT
from tests.launch.programs import Program

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def command(line):
    return exit_code_of(app, line.split())


@pytest.mark.parametrize("name", ["quickstart", "finetune", "preference"])
def test_a_template_is_a_config_whose_data_are_there(name):
    assert command(f"init {name}") == 0
    config = load_config(f"{name}.yaml").config
    config.check_world(2)
    assert all(Path(path).is_file() for path in getattr(config.data, "paths", []))


def test_the_example_has_conversations_that_end_with_a_command():
    command("init trainer")
    rows = [json.loads(line) for line in gzip.decompress(Path("conversations.jsonl.gz").read_bytes()).splitlines()]
    assert len(rows) == 240
    for row in rows:
        _, request, answer = row["messages"]
        assert json.loads(answer["content"])["room"] in request["content"]
    compile(Path("trainer.py").read_text(), "trainer.py", "exec")


def print_warnings_of(source):
    names = {}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", FutureWarning)
        exec(source, names)
    print(*(each.message for each in caught), f"recomputes: {names['arguments'].gradient_checkpointing}", sep="\n")


def test_the_trainers_arguments_have_no_deprecated_name(server):
    command("init trainer")
    opening = Path("trainer.py").read_text().partition("trainer = SFTTrainer(")[0]
    output, error = Program(server, partial(print_warnings_of, opening), ENVIRONMENT | {"CUDA_VISIBLE_DEVICES": ""}).communicate(
        150
    )
    assert "recomputes: False" in output, error
    assert "checkpointing" not in output


def test_templates_for_real_work_take_quantized():
    for name in ("finetune", "preference", "trainer"):
        command(f"init {name}")
    assert {load_config(f"{name}.yaml").config.strategy.name for name in ("finetune", "preference")} == {"quantized"}
    assert 'attach(trainer, strategy="quantized")' in Path("trainer.py").read_text()


def test_nothing_is_overwritten(capsys):
    Path("conversations.jsonl.gz").write_text("mine")
    assert command("init finetune") == 0
    Path("finetune.yaml").write_text("edited")
    assert command("init finetune") == 2
    assert "finetune.yaml exists already" in capsys.readouterr().err
    assert (Path("conversations.jsonl.gz").read_text(), Path("finetune.yaml").read_text()) == ("mine", "edited")


def test_an_unknown_template_names_the_others(capsys):
    assert command("init fintune") == 2
    assert 'did you mean "finetune"? there are: quickstart, finetune' in capsys.readouterr().err
    assert not list(Path().iterdir())


@pytest.mark.parametrize("name", ["configs", "launchers"])
def test_folders_are_those_of_the_checkout(name):
    assert command(f"init {name}") == 0
    assert {path.name for path in Path(name).rglob("*.yaml")} == {path.name for path in (ROOT / name).rglob("*.yaml")}


def test_the_docs_configs_are_found_without_a_checkout_but_never_in_place_of_the_users(capsys):
    assert command("config show configs/quickstart.yaml") == 0
    assert "the example that comes with disttrain" in capsys.readouterr().err
    Path("configs").mkdir()
    assert command("config show configs/quickstart.yaml") == 2


def test_the_version(capsys):
    assert command("--version") == 0
    assert capsys.readouterr().out.strip() == disttrain.__version__


def test_a_hint_names_the_packages_and_no_checkout():
    assert "-m pip install 'ray>=" in install_hint("ray")
