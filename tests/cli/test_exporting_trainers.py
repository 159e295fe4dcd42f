"""``disttrain export`` of the folders that a real Trainer has written. None of their pickles is read or copied."""

import json
import shutil

import pytest
import torch

from tests.tasks.models.adapters import TOKENS
from tests.tasks.models.commands import command
from tests.tasks.models.conftest import base as base, trainers as trainers
from tests.tasks.models.pretrained import TEMPLATE, follow_the_hint


def loaded(folder):
    from peft import AutoPeftModelForCausalLM
    from transformers import AutoModelForCausalLM

    auto = AutoPeftModelForCausalLM if (folder / "adapter_config.json").exists() else AutoModelForCausalLM
    return auto.from_pretrained(folder, dtype=torch.float32)


@pytest.mark.parametrize(("kind", "flags"), [("adapter", []), ("adapter", ["--adapter"]), ("whole", [])])
@torch.no_grad()
def test_the_export_computes_what_the_trainer_has_saved(base, trainers, tmp_path, capsys, monkeypatch, kind, flags):
    from transformers import AutoTokenizer

    run = shutil.copytree(trainers[kind], tmp_path / "run")
    assert list(run.rglob("optimizer.pt"))
    with monkeypatch.context() as without_pickles:
        without_pickles.delattr(torch, "load")
        assert command("export", run, *flags) == 0
    assert "write" in follow_the_hint(capsys)
    folder = run / ("adapter" if flags else "transformers")
    assert {file.suffix for file in folder.iterdir()} == {".json", ".jinja", ".md", ".safetensors"}
    assert (folder / "config.json").exists() == (not flags)
    assert AutoTokenizer.from_pretrained(folder).chat_template == TEMPLATE
    expected = loaded(run)(TOKENS).logits
    assert (expected - loaded(base)(TOKENS).logits).abs().max() > 0.01
    torch.testing.assert_close(loaded(folder)(TOKENS).logits, expected, atol=1e-5, rtol=0)


@pytest.mark.parametrize(("given", "taken"), [("", "checkpoint-10"), ("disttrain_logs", "checkpoint-10"), ("checkpoint-9",) * 2])
def test_without_a_saved_model_the_newest_whole_checkpoint_is_taken(trainers, tmp_path, capsys, given, taken):
    for step in (9, 10, 11):
        shutil.copytree(trainers["adapter"] / "checkpoint-2", tmp_path / f"checkpoint-{step}")
    (tmp_path / "checkpoint-11" / "trainer_state.json").unlink()
    (tmp_path / "disttrain_logs").mkdir()
    assert command("export", tmp_path / given, "--adapter") == 0
    assert f"written {tmp_path / 'adapter'}, a LoRA adapter, from {tmp_path / taken}\n" in capsys.readouterr().out


LLAMA, CLASSIFYING = {"model_type": "llama"}, {"peft_type": "LORA", "task_type": "SEQ_CLS"}


@pytest.mark.parametrize(
    ("files", "flags", "said"),
    [
        ({"disttrain_logs/config.yaml": {}}, [], "call trainer.save_model()"),
        ({"config.json": LLAMA, "pytorch_model.bin": {}}, [], "pickled or sharded ones are not loaded"),
        ({"adapter_config.json": {}, "adapter_model.bin": {}}, [], "pickled or sharded ones are not loaded"),
        ({"config.json": LLAMA, "model.safetensors": {}}, [], "needs no export"),
        ({"config.json": LLAMA, "model.safetensors": {}, "training_args.bin": {}}, ["--adapter"], "holds a whole model"),
        ({"adapter_config.json": CLASSIFYING, "adapter_model.safetensors": {}}, [], "holds an adapter for SEQ_CLS"),
        ({"adapter_config.json": {"peft_type": "IA3"}, "adapter_model.safetensors": {}}, [], "describes no LoRA adapter"),
    ],
)
def test_what_cannot_be_exported_is_refused_and_nothing_written(tmp_path, capsys, files, flags, said):
    pytest.importorskip("transformers")
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(json.dumps(content))
    before = sorted(tmp_path.rglob("*"))
    assert command("export", tmp_path, *flags) == 2
    assert said in capsys.readouterr().err
    assert sorted(tmp_path.rglob("*")) == before
