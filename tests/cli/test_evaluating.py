"""``disttrain evaluate`` gives the loss that transformers and plain torch compute, over all of a file, or says why it cannot."""

import json
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F

from disttrain.cli.evaluating import command as evaluating, evaluate
from disttrain.config import dump, load_config
from disttrain.core.random import seed_model
from disttrain.tasks.data.base import TokenTask
from disttrain.tasks.data.preparation import prepare
from tests.cli.finished_run import make_run
from tests.tasks.models.commands import command, summary, train_here
from tests.tasks.models.conftest import base as base, trainers as trainers
from tests.tasks.models.pretrained import write_config

TEXT = "import os\nprint(os.name)\n" * 12


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def conversation(number):
    return [{"role": "user", "content": f"{number} - 1?"}, {"role": "assistant", "content": "less" * (1 + number % 3)}]


@pytest.fixture
def other(tmp_path):
    return write_rows(tmp_path / "other.jsonl", [{"messages": conversation(number)} for number in range(11)])


@torch.no_grad()
def loss_in_transformers(folder):
    """The mean over all tokens of the answers in ``other``."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model, tokenizer = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32), AutoTokenizer.from_pretrained(folder)
    losses = []
    for turns in map(conversation, range(11)):
        prompt = tokenizer.apply_chat_template(turns[:1], add_generation_prompt=True, return_dict=True)["input_ids"]
        tokens = torch.tensor(tokenizer.apply_chat_template(turns, return_dict=True)["input_ids"])
        losses.append(F.cross_entropy(model(tokens[None]).logits[0, :-1], tokens[1:], reduction="none")[len(prompt) - 1 :])
    return pytest.approx(torch.cat(losses).mean().item(), rel=1e-5)


def test_a_run_and_its_base_have_the_losses_that_transformers_gives(base, other, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(evaluating, "PASSES_AT_ONCE", 2)
    run = tmp_path / "run"
    assert train_here(write_config(tmp_path, {"path": str(base), "lora": {"rank": 2}}), run) == 0
    assert command("export", run) == 0
    before = sorted(run.rglob("*"))
    capsys.readouterr()
    assert command("evaluate", run, other, "--json") == 0
    said = json.loads(capsys.readouterr().out)
    assert said["base"]["loss"] == loss_in_transformers(base)
    assert said["trained"]["loss"] == loss_in_transformers(run / "transformers") != said["base"]["loss"]
    assert (said["samples"], said["unit"]) == (11, "token")
    assert "11 examples" in said["data"]
    assert "to train on" not in said["data"]
    assert evaluate(str(run / "transformers"), other) == {"model": pytest.approx(said["trained"], rel=1e-5)}
    assert command("evaluate", run, "launch.device=cpu") == 0
    assert f"{summary(run)['validation_loss']:.4f}" in capsys.readouterr().out.rpartition("trained")[2]
    assert command("evaluate", run / "model.safetensors", other, "--samples", 3) == 0
    assert "samples   3 of 11, on cpu" in capsys.readouterr().out
    assert sorted(run.rglob("*")) == before


def test_the_reference_of_preferences_is_the_base_and_other_data_get_their_own_loss(base, other, tmp_path):
    config = write_config(tmp_path, {"path": str(base), "lora": {"rank": 2}}, preference=True)
    assert train_here(config, tmp_path / "run") == 0
    figures = evaluate(str(tmp_path / "run"))
    assert figures["base"] == pytest.approx({"loss": 0.693147, "accuracy": 0.5, "margin": 0}, abs=1e-5)
    for name, value in figures["trained"].items():
        assert value == pytest.approx(summary(tmp_path / "run")[f"validation_{name}"], rel=1e-4)
    assert evaluate(str(tmp_path / "run"), other, ["data.name=answers"])["base"]["loss"] == loss_in_transformers(base)


def test_a_trainers_adapter_is_compared_with_its_base(base, trainers, other, tmp_path, capsys):
    assert command("export", trainers["adapter"], "--output", tmp_path / "merged") == 0
    figures = evaluate(str(trainers["adapter"]), other)
    assert "model.lora.base_bits=4" in capsys.readouterr().out
    assert figures["base"]["loss"] == loss_in_transformers(base)
    assert figures["trained"]["loss"] == loss_in_transformers(tmp_path / "merged") != figures["base"]["loss"]
    pairs = write_rows(tmp_path / "pairs.jsonl", [{"prompt": f"{n}", "chosen": "a", "rejected": "b"} for n in range(4)])
    figures = evaluate(str(trainers["adapter"]), pairs, ["data.name=preferences"])
    assert figures["base"]["margin"] == 0 != figures["trained"]["margin"]


@torch.no_grad()
def loss_of_text(module, length=64):
    tokens = torch.tensor([*TEXT.encode(), 0])
    windows = [tokens[start : start + length + 1] for start in range(0, len(tokens) - 1, length)]
    losses = [F.cross_entropy(module(each[None, :-1])[0], each[1:], reduction="none") for each in windows]
    return pytest.approx(torch.cat(losses).mean().item(), rel=1e-5)


@pytest.mark.parametrize("data", ["name: python_source", "name: text, paths: [gone.txt]", "name: prepared, folders: [tokens]"])
def test_every_token_of_a_text_counts(tmp_path, monkeypatch, data):
    monkeypatch.chdir(tmp_path)
    Path("other.txt").write_text(TEXT)
    prepare(["other.txt"], Path("tokens"), lambda: False)
    module = make_run(tmp_path / "run", data=f"{{{data}, sequence_length: 64}}")
    seed_model(0)
    untrained = load_config("run/config.yaml").config.model.build(TokenTask(256, 64))
    assert evaluate("run", "other.txt") == {
        "untrained": {"loss": loss_of_text(untrained)},
        "trained": {"loss": loss_of_text(module)},
    }
    assert evaluate("run", "other.txt", ["data.name=text"])["trained"]["loss"] == loss_of_text(module)
    assert evaluate("run", "tokens", ["data.sequence_length=50"])["trained"]["loss"] == loss_of_text(module, 50)


def test_the_base_of_a_second_run_is_the_first(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("other.txt").write_text(TEXT)
    first = make_run(tmp_path / "first", data="{name: python_source, sequence_length: 64}")
    make_run(tmp_path / "second", data="{name: python_source, sequence_length: 64}\ntraining: {initial_weights: first}")
    assert evaluate("second", "other.txt")["base"]["loss"] == loss_of_text(first)


def test_a_classifier_has_an_accuracy_and_reads_no_file(tmp_path, capsys):
    make_run(tmp_path / "run", "{name: mlp}", "{name: digits}\nobjective: {name: classification}")
    assert list(evaluate(str(tmp_path / "run"))["trained"]) == ["loss", "accuracy"]
    assert command("evaluate", tmp_path / "run", "digits.csv") == 2
    assert "data.name=digits reads no files" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["missing"], "missing does not exist"),
        (["run/missing", "other.txt"], "run/missing does not exist"),
        (["other.txt", "run"], "give the run's folder first"),
        (["."], "is not a run's folder"),
        (["run", "missing.txt"], "no such file or folder: missing.txt"),
        (["run", "empty.txt"], "all files are empty"),
        (["run", "other.txt", "optimizer.lr=1"], "optimizer.lr has no effect on an evaluation"),
        (["run", "other.txt", "more.txt"], "not an override"),
        (["run", "other.txt", "model.width=64"], "do not fit the model that its config.yaml describes"),
        (["run", "other.txt", "--samples", "0"], "--samples"),
        (["stopped"], "has no model.safetensors (a run writes it when it ends)"),
        (["script"], "is the run of a script"),
        (["emulated"], "learned nothing"),
        (["model"], "give a file to evaluate it on"),
        (["model", "other.txt", "data.name=preferences"], "compares a model with its base"),
        (["classifier", "other.txt"], "holds a model for BertForSequenceClassification"),
    ],
)
def test_what_has_no_meaning_is_refused(base, tmp_path, monkeypatch, capsys, arguments, complaint):
    monkeypatch.chdir(tmp_path)
    make_run(tmp_path / "run")
    config = dump(load_config("run/config.yaml").config)
    files = {
        "other.txt": TEXT,
        "empty.txt": "",
        "stopped/config.yaml": config,
        "script/config.yaml": "# the script's own model: Linear, 6 parameters\n" + config,
        "emulated/config.yaml": "launch: {emulated_step_time: 1s}",
        "classifier/config.json": json.dumps({"model_type": "bert", "architectures": ["BertForSequenceClassification"]}),
        "classifier/model.safetensors": "",
    }
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    Path("model").symlink_to(base)
    assert command("evaluate", *arguments) == 2
    assert complaint in capsys.readouterr().err
