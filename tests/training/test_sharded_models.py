"""Each kind of model learns under training.sharding=fsdp what it learns in one process."""

from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file

from disttrain.core.dtensors import is_sharded, reshard
from disttrain.driver.attachment import Attachment
from disttrain.tasks.models.recomputation import is_recomputed
from tests.launch.launchers import ROOT
from tests.tasks.models import pretrained
from tests.tasks.models.pretrained import SMOL
from tests.tasks.models.published_plm import SETTINGS, published as published
from tests.training.host_runs import SHARDED, distance, in_turn, records, succeed
from tests.training.small_run import write_config

pytestmark = pytest.mark.slow


def watched(config, folder, runs):
    """Returns for each run whether frozen and trained parameters are DTensors, and whether blocks are computed again."""
    seen, follow = [], Attachment.register_optimizer

    def look_and_follow(attached, *arguments, **options):
        reshard(attached.module)
        kinds = {(each.requires_grad, is_sharded(each)) for each in attached.module.parameters()}
        seen.append((kinds, any(map(is_recomputed, attached.module.modules()))))
        return follow(attached, *arguments, **options)

    with patch.object(Attachment, "register_optimizer", look_and_follow):
        succeed([in_turn(config, folder, runs)])
    return seen


def sharded_and_whole(launched, config, folder, *settings):
    succeed(launched(2, in_turn, config, folder, [("sharded", SHARDED, *settings)]))
    succeed(launched(1, in_turn, config, folder, [("whole", *settings)]))
    assert_same_losses(folder)
    return distance(folder / "sharded", folder / "whole")


def assert_same_losses(folder):
    for key in ("loss", "validation_loss"):
        assert (losses := records(folder / "whole", key))
        assert records(folder / "sharded", key) == pytest.approx(losses, rel=1e-3)


@pytest.mark.timed  # its large model needs both cores
def test_dpo_with_lora_on_a_sharded_base_of_the_hub_gives_the_same_adapter(launched, tmp_path):
    """Downloads SmolLM2. The second matrices begin as zeros, so they consist of what was learned."""
    config = pretrained.write_config(tmp_path, {"path": SMOL, "lora": {"rank": 4}}, preference=True)
    short = ("training.steps=3", "training.batch_size=2", "training.validation_batches=1", "optimizer={name: sgd, lr: 0.01}")
    short += ("training.validate_every=3", "checkpoint.every=3")
    seen = launched(2, watched, config, tmp_path, [("sharded", SHARDED, *short)], timeout=400)
    assert seen == [[({(False, True), (True, True)}, False)]] * 2
    seen = launched(1, watched, config, tmp_path, [("whole", *short)], timeout=400)
    assert seen == [[({(False, False), (True, False)}, False)]]
    assert_same_losses(tmp_path)
    sharded, whole = (load_file(tmp_path / name / "model.safetensors") for name in ("sharded", "whole"))
    assert sharded.keys() == whole.keys()
    for matrix in ("lora_A", "lora_B"):
        ours, expected = (torch.cat([each[name].flatten() for name in whole if matrix in name]) for each in (sharded, whole))
        assert (ours - expected).norm() < 1e-4 * expected.norm()


@pytest.mark.parametrize(("model", "preference"), [({}, False), ({}, True), ({"lora": {"rank": 2}}, True)], ids=str)
def test_gradient_checkpointing_changes_no_bit(launched, tmp_path, model, preference):
    config = pretrained.write_config(tmp_path, {"path": str(pretrained.save_model(tmp_path / "base"))} | model, preference)
    runs = [(each, SHARDED, f"model.gradient_checkpointing={each}") for each in ("true", "false")]
    for seen in launched(2, watched, config, tmp_path, runs):
        assert [recomputes for _, recomputes in seen] == [True, False]
    assert distance(tmp_path / "true", tmp_path / "false") == 0


def test_a_published_plm(launched, request, monkeypatch, tmp_path):
    monkeypatch.setitem(SETTINGS, "vocab_size", 2000)  # so many that the embedding is divided while it is loaded
    path, _ = request.getfixturevalue("published")
    settings = (f"model={{name: plm, path: {path}}}", "data.tokenizer=bytes", "training.steps=4")
    assert sharded_and_whole(launched, write_config(tmp_path), tmp_path, *settings) < 1e-5


@pytest.mark.parametrize("model", ["{name: mlp, norm: layer}", "{name: cnn, norm: group}"])
def test_a_classifier_from_an_earlier_runs_weights(launched, tmp_path, model):
    config, settings = ROOT / "configs/digits.yaml", (f"model={model}", "training.steps=6", "recording.report=false")
    succeed(launched(1, in_turn, config, tmp_path, [("first", *settings)]))
    assert sharded_and_whole(launched, config, tmp_path, *settings, f"training.initial_weights={tmp_path / 'first'}") < 1e-5
    assert records(tmp_path / "sharded", "loss")[0] < records(tmp_path / "first", "loss")[0]
