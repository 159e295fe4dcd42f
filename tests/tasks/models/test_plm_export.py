"""A PLM that goes in comes out as a PLM under ``export --plm``, also after LoRA."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from disttrain.cli import main
from disttrain.cli.exporting import export_run
from disttrain.core.errors import UserError
from disttrain.tasks.data.base import TokenTask
from disttrain.tasks.models import HuggingFaceConfig, Lora, PlmConfig
from tests.tasks.models.adapters import TOKENS, trained, write_run
from tests.tasks.models.published_plm import published as published

transformers = pytest.importorskip("transformers")
pytest.importorskip("peft")

TASK = TokenTask(200, 16)
WAYS = {
    "built_in": lambda path: PlmConfig(path=path),
    "all_weights": lambda path: HuggingFaceConfig(path=path),
    "lora": lambda path: HuggingFaceConfig(path=path, lora=Lora(rank=2)),
    "lora_and_embedding": lambda path: HuggingFaceConfig(path=path, lora=Lora(rank=2, whole=("embed_tokens", "norm"))),
}


def run_of(config, folder):
    """Returns a run's folder, and the logits of its model."""
    torch.manual_seed(0)
    module = trained(config.build(TASK))
    return write_run(folder, config, module), module(TOKENS)


def shapes_in(folder):
    return {name: tensor.shape for name, tensor in load_file(Path(folder, "model.safetensors")).items()}


def settings_in(folder):
    return json.loads(Path(folder, "config.json").read_text())


def assert_is_plm_with(logits, folder):
    assert settings_in(folder)["architectures"] == ["PLMForCausalLM"]
    torch.testing.assert_close(PlmConfig(path=str(folder)).build(TASK)(TOKENS), logits, atol=1e-4, rtol=1e-4)


def test_lora_begins_at_the_published_function_and_adapts_every_matrix_of_a_block(published):
    path, logits = published
    module = WAYS["lora"](path).build(TASK)
    torch.testing.assert_close(module(TOKENS), logits, atol=2e-5, rtol=1e-5)
    adapted = {f"{name}.weight" for name, part in module.named_modules() if hasattr(part, "lora_A")}
    assert adapted == {name for name in shapes_in(path) if "_proj" in name}
    assert WAYS["lora"](path).outline(lambda: TASK).state_dict().keys() == module.state_dict().keys()


@pytest.mark.parametrize("way", WAYS)
def test_the_export_has_the_layout_that_went_in_and_the_trained_function(published, tmp_path, way):
    path, before = published
    run, logits = run_of(WAYS[way](path), tmp_path / "run")
    assert not torch.allclose(logits, before, atol=0.1)
    folder = export_run(run, plm=True)
    assert shapes_in(folder) == shapes_in(path)
    assert settings_in(folder) == {
        key: value for key, value in settings_in(path).items() if key not in ("auto_map", "torch_dtype")
    }
    assert_is_plm_with(logits, folder)


def test_without_the_flag_a_plm_with_lora_loads_in_transformers(published, tmp_path):
    run, logits = run_of(WAYS["lora"](published[0]), tmp_path / "run")
    theirs = transformers.AutoModelForCausalLM.from_pretrained(export_run(run))
    torch.testing.assert_close(theirs(TOKENS).logits, logits, atol=1e-4, rtol=1e-4)


def test_a_saved_adapter_is_merged_into_its_plm(published, tmp_path, capfd):
    run, logits = run_of(WAYS["lora_and_embedding"](published[0]), tmp_path / "run")
    adapter = export_run(run, adapter=True)
    assert "Its base is a PLM" in capfd.readouterr().out
    assert_is_plm_with(logits, export_run(adapter, plm=True))


def test_a_plm_from_scratch_has_the_context_that_llama_cpp_needs(tmp_path, capfd):
    run, logits = run_of(PlmConfig(width=16, layers=1, heads=2), tmp_path / "run")
    with pytest.raises(SystemExit) as end:
        main(["export", str(run), "--plm"])
    assert not end.value.code
    assert "refuses a model of bytes" in capfd.readouterr().out
    assert settings_in(run / "plm")["max_position_embeddings"] == 4096
    assert_is_plm_with(logits, run / "plm")


def test_a_model_that_has_trained_as_a_deepseek_is_refused_before_anything_is_written(published, tmp_path):
    first, _ = run_of(PlmConfig(path=published[0]), tmp_path / "first")
    deepseek = export_run(first)
    second, _ = run_of(HuggingFaceConfig(path=str(deepseek), lora=Lora(rank=2, targets=("q_proj",))), tmp_path / "second")
    for source in (second, export_run(second, adapter=True), deepseek):
        with pytest.raises(UserError, match="--plm: this model is no PLM"):
            export_run(source, plm=True)
        assert not (source / "plm").exists()


def test_an_adapter_alone_is_no_plm(tmp_path):
    with pytest.raises(UserError, match="give one of them"):
        export_run(tmp_path, adapter=True, plm=True)


@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
@pytest.mark.parametrize("target", ["embed_tokens", "lm_head"])
def test_an_adapter_that_would_untie_the_embedding_is_refused_before_training(published, target):
    with pytest.raises(UserError, match=r"set model\.lora\.whole=\[embed_tokens\]"):
        HuggingFaceConfig(path=published[0], lora=Lora(targets=(target,))).build(TASK)


@pytest.mark.parametrize("way", ["built_in", "lora"])
def test_a_variant_of_plm_is_refused(published, way):
    path = published[0]
    Path(path, "config.json").write_text(json.dumps(settings_in(path) | {"q_lora_rank": 4}))
    with pytest.raises(UserError, match=r"q_lora_rank=4, where a PLM has None.*model\.name=import"):
        WAYS[way](path).check()
