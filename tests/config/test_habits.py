"""What people expect from other tools: epochs, and hints for the names that they know."""

import json
import math
import re

import pytest

import disttrain
from disttrain.cli import main
from disttrain.config import ConfigError, dump, load_config
from disttrain.config.load import amended
from disttrain.config.usual_names import OURS

DIGITS = "model: {name: mlp}\ndata: {name: digits}\nobjective: {name: classification}\nrecording: {report: false}\n"


@pytest.fixture
def load(tmp_path):
    def load_text(text, *overrides):
        (tmp_path / "run.yaml").write_text(text)
        return load_config(tmp_path / "run.yaml", overrides)

    return load_text


def command(capsys, *words):
    with pytest.raises(SystemExit) as end:
        main(list(map(str, words)))
    return end.value.code, "".join(capsys.readouterr())


@pytest.mark.parametrize("epochs", [1e-9, 0.5, 3])
def test_epochs_become_the_fewest_steps_that_cover_them_and_are_stored_as_steps(load, epochs):
    loaded = load(DIGITS + f"training: {{epochs: {epochs}, batch_size: 2}}")
    training, num_samples = loaded.config.training, len(loaded.config.build_corpus().train)
    assert (training.steps, training.epochs) == (math.ceil(epochs * num_samples / 2), None)
    assert f"is {training.steps:,} steps" in loaded.notices[0]
    assert load(dump(loaded.config)).config.training == training


def test_the_command_line_decides_between_steps_and_epochs(load):
    assert load(DIGITS + "training: {epochs: 3}", "training.steps=7").config.training.steps == 7
    assert load(DIGITS + "training: {steps: 7, stop_after: 2000}", "training.epochs=30").config.training.steps > 2000
    for text, overrides in (("training: {steps: 7, epochs: 3}", ()), ("", ("training.steps=7", "training.epochs=3"))):
        with pytest.raises(ConfigError, match="remove one of them"):
            load(DIGITS + text, *overrides)


def test_a_run_makes_its_epochs(load, tmp_path, capsys):
    path = load(DIGITS + "training: {epochs: 2, batch_size: 128}").path
    code, said = command(capsys, "simulate", path, "--workers", 2, f"run.directory={tmp_path}/run")
    assert code == 0, said
    seen = json.loads((tmp_path / "run/summary.json").read_text())["tokens"]
    assert 0 <= seen - 2 * len(load_config(path).config.build_corpus().train) < 128


def test_epochs_are_refused_where_they_cannot_be_counted(load, tmp_path, capsys):
    with pytest.raises(ConfigError, match="another length on each host"):
        load(DIGITS + "training: {epochs: 1, own_data: true}")
    with pytest.raises(ConfigError, match=r"set training\.steps"):
        amended(load(DIGITS).config, ["training.epochs=1"]).check_world(1)
    code, said = command(capsys, "federated", load(DIGITS + "training: {epochs: 1}\nfederated: {}").path)
    assert (code, "set federated.rounds" in said) == (2, True)
    (tmp_path / "own.yaml").write_text("training: {epochs: 1}")
    with pytest.raises(ConfigError, match=r"training\.epochs: would be ignored"):
        disttrain.Run.from_config(tmp_path / "own.yaml")


def test_a_file_of_another_tool_gets_our_name_for_each_key(load):
    with pytest.raises(ConfigError) as caught:
        load("base_model: a/b\nlearning_rate: 1e-4\nnum_epochs: 3\nlora_r: 8\ntraining: {max_steps: 3}")
    hints = [line.partition("unknown key; write ")[2] for line in caught.value.lines]
    assert hints[1:] == ["optimizer.lr", "training.epochs", "model.lora.rank", "training.steps"]
    assert "disttrain attach" in hints[0]


def test_every_hint_names_a_setting_that_exists(load):
    text = "model: {name: huggingface, path: a/b, lora: {}}\ndata: {name: text, paths: [a]}\nschedule: {name: cosine}"
    known = load(text, "recording.wandb.project=p").origins
    for key in (key for hint in OURS for key in re.findall(r"\b[a-z]+(?:\.[a-z_]+)+", hint)):
        assert any(f"{each}.".replace("[", ".").startswith(f"{key}.") for each in known), key


@pytest.mark.parametrize("option", ["--learning_rate", "--learning-rate=1", "--optimizer.lr"])
def test_an_option_that_stands_for_a_setting_is_told_how_to_write_it(capsys, option):
    code, said = command(capsys, "train", "run.yaml", option, "1e-4")
    assert (code, said.rpartition(": ")[2]) == (2, "write optimizer.lr\n")
    assert "Unknown option" in command(capsys, "doctor", option)[1]


def test_the_help_has_groups_and_begins_with_profile_attach_and_quantized(capsys):
    said = command(capsys, "--help")[1]
    assert re.findall(r"^│ (\w+)", said, re.MULTILINE)[:4] == ["profile", "attach", "init", "train"]
    assert re.findall(r"disttrain (\w+)", said)[1:3] == ["profile", "attach"]  # after the line of usage
    assert "disttrain attach strategy.name=quantized" in said
    assert "─ Commands ─" not in said, "a command has no group"
