"""Of a model with parts for images or sound, only what text reaches is trained."""

import json

import pytest
import torch

from disttrain.cli.exporting import export_run
from disttrain.config import load_config
from disttrain.core import versions
from disttrain.tasks.models import HuggingFaceConfig, Lora
from tests.tasks.models.adapters import TASK, TOKENS, trained, write_run
from tests.tasks.models.commands import command, summary, train_here
from tests.tasks.models.pretrained import VOCABULARY, save_model, write_config

SIZES = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": VOCABULARY, "num_key_value_heads": 2, "pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 1}
VISION = SIZES | {"image_size": 8, "patch_size": 4}
MODELS = {
    "gemma3": {"text_config": TEXT | {"head_dim": 8}, "vision_config": VISION, "mm_tokens_per_image": 4},
    "git": SIZES | {"vision_config": VISION, "vocab_size": VOCABULARY},
    "fuyu": {"text_config": TEXT | {"model_type": "persimmon"}, "hidden_size": 16, "patch_size": 2},
    "mllama_text_model": TEXT | {"cross_attention_layers": [1]},
    "bart": {"vocab_size": VOCABULARY, "d_model": 16, "decoder_layers": 1, "encoder_layers": 1, "decoder_attention_heads": 2},
}


def save(kind, folder):
    import transformers

    settings = transformers.MllamaConfig(text_config=MODELS[kind]) if "mllama" in kind else None
    settings = settings or transformers.AutoConfig.for_model(kind, **MODELS[kind])
    transformers.AutoModelForCausalLM.from_config(settings).save_pretrained(folder)
    if "mllama" in kind:  # as published
        settings.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def gemma(tmp_path_factory):
    pytest.importorskip("peft")
    return save("gemma3", save_model(tmp_path_factory.mktemp("gemma")))


def assert_exactly_what_text_reaches_is_trained(path):
    for lora in (None, Lora(rank=2)):
        found = []
        for train_towers in (False, True):
            module = HuggingFaceConfig(path=str(path), lora=lora, train_towers=train_towers).build(TASK)
            module(TOKENS).sum().backward()
            found.append({name: p.grad is not None for name, p in module.named_parameters() if p.requires_grad})
        assert not all(found[1].values()), "the model has a tower"
        assert found[0].keys() == {name for name, is_reached in found[1].items() if is_reached}


def test_exactly_what_text_reaches_is_trained(gemma):
    assert_exactly_what_text_reaches_is_trained(gemma)


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(MODELS.keys() - {"gemma3"}))
def test_other_models_name_their_towers_otherwise(kind, tmp_path):
    assert_exactly_what_text_reaches_is_trained(save(kind, tmp_path))


@torch.no_grad()
def test_named_targets_mean_the_language_model_also_in_peft(gemma, tmp_path):
    from peft import AutoPeftModelForCausalLM

    config = HuggingFaceConfig(path=str(gemma), lora=Lora(rank=2, targets=("q_proj",)))
    module = trained(config.build(TASK))
    assert config.choices_made(module)["towers"].endswith("reach them: model.vision_tower, model.multi_modal_projector")
    theirs = AutoPeftModelForCausalLM.from_pretrained(export_run(write_run(tmp_path / "run", config, module), adapter=True))
    for each in (module, theirs, config.outline(None)):
        assert ["language_model" in name for name, _ in each.named_parameters() if ".lora_" in name] == [True] * 4
    torch.testing.assert_close(theirs(TOKENS).logits, module(TOKENS), atol=1e-5, rtol=0)


def test_a_run_of_0_2_keeps_the_adapters_in_its_tower(gemma, tmp_path, monkeypatch):
    config, run = write_config(tmp_path, {"path": str(gemma), "lora": {"rank": 2}}), tmp_path / "run"
    rounds = "strategy={name: local_sgd, period: 2}"
    assert train_here(config, tmp_path / "straight", rounds, "model.train_towers=true") == 0
    with monkeypatch.context() as earlier_release:  # which had other formats, and no such key
        formats = {versions.CHECKPOINT: 7, versions.CONFIG: 4}
        earlier_release.setattr(
            versions.Format, "stamp", property(lambda self: {"format": formats.get(self, 1), "release": "0.2.0"})
        )
        earlier_release.setattr("disttrain.training.worker.checkpoints.Checkpoints._capture", without_the_key())
        assert train_here(config, run, rounds, "model.train_towers=true", "training.stop_after=2") == 0
    assert json.loads(next(run.glob("checkpoints/*/manifest.json")).read_text())["format"] == 7
    assert train_here(config, run, rounds, "training.resume=auto") == 0
    assert summary(run)["weights_sha256"] == summary(tmp_path / "straight")["weights_sha256"]
    stored = (run / "config.yaml").read_text()
    (run / "config.yaml").write_text(
        stored.replace(f"format {versions.CONFIG.version}", "format 4").replace("  train_towers: true\n", "")
    )
    assert "train_towers" not in (run / "config.yaml").read_text()
    assert command("export", run) == 0
    assert not load_config(config).config.model.train_towers


def without_the_key():
    from disttrain.training.worker.checkpoints import Checkpoints

    capture = Checkpoints._capture

    def as_earlier(self):
        snapshot = capture(self)
        snapshot.shared["config"]["model"].pop("train_towers", None)
        return snapshot

    return as_earlier
