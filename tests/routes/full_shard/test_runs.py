"""A full shard by a config, and under the Trainers of transformers and Lightning."""

import os
from unittest.mock import patch

import pytest
import torch
from torch.utils.data import DataLoader

import disttrain
from disttrain.core.dtensors import is_sharded
from disttrain.optim import COSMOSConfig
from disttrain.programs.trainers.transformers_trainer import hooks
from tests.integrations.fixed_sites import sharded
from tests.integrations.hosts import quiet, rank, said
from tests.integrations.sharded_trainers import digest, needs_a_trainer_with_fsdp2, on_hosts_of
from tests.integrations.sites import loss_of, network
from tests.integrations.trainers import trainer
from tests.optim.sharded_modules import mesh_of
from tests.routes.full_shard.loops import EXACT
from tests.swaps import swap_to
from tests.training.host_runs import (
    EQUAL,
    RESUME,
    STOP,
    config as config,
    console,
    distance,
    in_turn,
    on_gpus,
    records,
    succeed,
    summary,
)

FULL = ("training.sharding=full", *swap_to("adamw"), *EQUAL)
UNCOMPRESSED = "strategy={name: compressed, compressor: {name: identity}, feedback: {name: none}}"
slow = pytest.mark.slow


@pytest.mark.parametrize("optimizer", ["adamw", "cosmos"])
def test_a_config_trains_on_two_hosts_and_resumes_bitwise(launched, config, tmp_path, optimizer):
    settings = ("training.sharding=full", *swap_to(optimizer), *EQUAL, "strategy.name=econtrol", "checkpoint.every=5")
    runs = [("straight", *settings), ("halves", *settings, STOP), ("halves", *settings, RESUME)]
    succeed(launched(4, in_turn, config, tmp_path, runs, (2, 2)))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert "stays sharded over 4 processes in 2 hosts" in console(tmp_path / "straight")
    first, *_, last = records(tmp_path / "straight", "validation_loss")
    assert last < first


def test_uncompressed_a_config_ends_as_under_plain_fsdp_and_compressed_it_sends_less(launched, config, tmp_path):
    settings = (*FULL, "training.gradient_accumulation=3")
    strategies = {"plain": "strategy.name=ddp", "exact": UNCOMPRESSED, "few bits": "strategy.name=quantized"}
    succeed(launched(4, in_turn, config, tmp_path, [(name, *settings, each) for name, each in strategies.items()], (2, 2)))
    assert distance(tmp_path / "plain", tmp_path / "exact") < 1e-4
    assert summary(tmp_path / "exact")["host_bytes"] > 1.5 * summary(tmp_path / "few bits")["host_bytes"]
    assert "set training.precision=bf16" in console(tmp_path / "few bits")


def test_a_config_that_computes_in_bfloat16_gathers_in_it(launched, config, tmp_path):
    settings = (*FULL, "strategy.name=quantized", "training.steps=4")
    runs = [(name, *settings, f"training.precision={name}") for name in ("fp32", "bf16")]
    succeed(launched(2, in_turn, config, tmp_path, runs, (1, 1)))
    assert summary(tmp_path / "bf16")["host_bytes"] < 0.6 * summary(tmp_path / "fp32")["host_bytes"]
    assert "gathered in float32" not in console(tmp_path / "bf16")


@slow
def test_on_gpus_all_processes_start_nccls_messages_in_one_order(launched, config, tmp_path):
    settings = (*FULL, "training.steps=4", "checkpoint.every=3", "strategy.name=quantized", "training.precision=fp32")
    messages = launched(4, on_gpus, config, tmp_path, [("gpus", "launch.device=cuda", *settings)], (2, 2))
    for ranks in ((0, 1), (2, 3), (0, 2), (1, 3)):
        first, second = ([each for each in messages[rank] if each.ranks == ranks] for rank in ranks)
        assert first == second != []
    orders = [[(len(each.ranks), each.operation, each.tensors, each.thread) for each in own] for own in messages]
    assert all(order == orders[0] for order in orders)
    succeed(launched(4, in_turn, config, tmp_path, [("cpus", *settings)], (2, 2)))
    for key in ("validation_loss", "gradient_norm"):
        assert records(tmp_path / "gpus", key)[-1] == pytest.approx(records(tmp_path / "cpus", key)[-1], rel=1e-2)


# --- Trainers --------------------------------------------------------------------------------------------------------------


def trained(folder, checkpoint=None, optimizer=None, **settings):
    each = trainer(folder, fsdp=True, max_grad_norm=0.25, eval_strategy="steps", eval_steps=4, gradient_accumulation_steps=2)
    disttrain.attach(each, optimizer, **settings)
    each.train(resume_from_checkpoint=checkpoint and str(folder / checkpoint))
    return each


def shape_of_the_mesh(each):
    return tuple(each.model.lm_head.weight.device_mesh.shape)


def logs_of(each):
    return [(entry["loss"], entry["grad_norm"]) for entry in each.state.log_history if "grad_norm" in entry]


def trainers_in_turn(folder, optimizer, settings):
    on_hosts_of(2)
    words = said()
    straight = trained(folder, None, optimizer, **settings)
    assert shape_of_the_mesh(straight) == (4,)
    return {digest(straight.model), digest(trained(folder, "checkpoint-5", optimizer, **settings).model)}, words()


@pytest.mark.new_processes
@needs_a_trainer_with_fsdp2
@pytest.mark.parametrize(
    ("optimizer", "settings"),
    [(None, {"strategy": "econtrol"}), pytest.param(COSMOSConfig(rank=4), {"strategy": "quantized"}, marks=slow)],
    ids=["adamw", "cosmos"],
)
def test_a_trainer_keeps_its_mesh_and_resumes_bitwise(launched, tmp_path, optimizer, settings):
    found = launched(4, trainers_in_turn, tmp_path, optimizer, settings)
    assert len(set.union(*(digests for digests, _ in found))) == 1
    assert "Their copy takes" in found[0][1]


def beside_plain_fsdp(folder):
    on_hosts_of(2)
    return [logs_of(trained(folder, **settings)) for settings in ({"strategy": "ddp"}, EXACT)]


@slow
@needs_a_trainer_with_fsdp2
def test_uncompressed_a_trainer_logs_what_it_does_under_plain_fsdp(launched, tmp_path):
    plain, ours = launched(4, beside_plain_fsdp, tmp_path)[0]
    torch.testing.assert_close(ours, plain, rtol=1e-4, atol=0)


def after_a_hybrid_run(folder):
    on_hosts_of(2)
    with patch.object(hooks, "why_inside_hosts", lambda *_: "version 0.4.0 always did that"):
        straight = trained(folder, strategy="econtrol")
    words = said()
    resumed = trained(folder, "checkpoint-5", strategy="econtrol")
    assert shape_of_the_mesh(resumed) == (2, 2)
    assert digest(resumed.model) == digest(straight.model)
    return words()


@pytest.mark.new_processes
@needs_a_trainer_with_fsdp2
def test_a_trainer_resumes_on_the_hybrid_mesh_of_its_checkpoint(launched, tmp_path):
    assert "needs 2 times the memory" in launched(4, after_a_hybrid_run, tmp_path)[0]


def with_lightning(folder, checkpoint):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def configure_model(self):
            if not is_sharded(self.net[0].weight):
                sharded(self.net, mesh_of(4))

        def training_step(self, *_):  # a resumed Lightning would not go on with the same batches
            return loss_of(self.net, torch.randn(8, 16, generator=torch.Generator().manual_seed(4 * self.global_step + rank())))

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "use_distributed_sampler": False}
    options |= {"strategy": ModelParallelStrategy(4, 1), "devices": 2, "num_nodes": 2}
    each = lightning.Trainer(
        accelerator="cpu",
        max_steps=8,
        callbacks=[ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=4)],
        **options,
    )
    exchange, model = disttrain.attach(each, strategy="econtrol"), Model()
    each.fit(model, DataLoader(range(20)), ckpt_path=checkpoint)
    assert exchange.traffic.host_bytes > 0
    return digest(model.net)


def lightning_in_turn(folder):
    quiet()
    os.environ |= {"LOCAL_RANK": str(rank() % 2), "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": str(rank() // 2)}
    return [with_lightning(folder, checkpoint) for checkpoint in (None, folder / "step=4.ckpt")]


@slow
def test_lightning_keeps_its_mesh_and_resumes_bitwise(launched, tmp_path):
    results = launched(4, lightning_in_turn, tmp_path)
    assert results == [[results[0][0]] * 2] * 4
    assert results[0][0] != digest(network())
