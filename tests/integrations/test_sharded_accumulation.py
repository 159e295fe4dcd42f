"""Through every entry point, sharded hosts send a step's gradients once, in the last of four backward passes."""

import os
from collections import Counter
from unittest.mock import patch

import pytest
import torch
from torch.utils.data import DataLoader

import disttrain
from disttrain.core.dtensors import is_sharded
from disttrain.routes.hybrid.in_backward import HybridRoute
from disttrain.routes.shard_exchange.gradients import GradientBucket
from tests.integrations.fixed_sites import sharded
from tests.integrations.hosts import quiet, rank
from tests.integrations.sharded_trainers import let_accelerate_shard_on_cpus, on_hosts_of
from tests.integrations.sites import loss_of, network
from tests.integrations.trainers import trainer
from tests.optim.sharded_modules import mesh_of
from tests.training.host_runs import ECONTROL, SHARDED, in_turn, succeed
from tests.training.small_run import CONFIG

STEPS, PASSES = 3, 4


def by_config(folder):
    config = folder / f"{rank()}.yaml"
    config.write_text(CONFIG)
    passes = (
        f"training.steps={STEPS}",
        "training.batch_size=16",
        f"training.gradient_accumulation={PASSES}",
        "training.shares=equal",
    )
    succeed([in_turn(config, folder, [("run", SHARDED, ECONTROL, *passes)])])


def by_run(folder):
    config = folder / f"{rank()}.yaml"
    config.write_text(f"training: {{steps: {STEPS}, batch_size: 32, gradient_accumulation: {PASSES}, shares: equal}}")
    run = disttrain.Run.from_config(config, [SHARDED, ECONTROL, f"run.directory={folder / 'run'}"])
    model, optimizer = run.prepare(network())
    for inputs in run.shard(torch.randn(256, 16)):
        with run.accumulate():
            loss = loss_of(model, inputs)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            run.record(loss=loss)
    run.finish()


def by_trainer(folder):
    let_accelerate_shard_on_cpus()
    each = trainer(folder, STEPS, fsdp=True, gradient_accumulation_steps=PASSES, per_device_train_batch_size=1)
    disttrain.attach(each, strategy="econtrol")
    each.train()


def by_trainer_on_a_hybrid_mesh(folder):
    with patch(
        "disttrain.programs.trainers.transformers_trainer.hooks.why_inside_hosts", lambda *_: "a checkpoint has that mesh"
    ):
        by_trainer(folder)


def by_lightning(folder):
    import lightning
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def configure_model(self):
            if not is_sharded(self.net[0].weight):
                sharded(self.net, mesh_of(2, 2))

        def training_step(self, *_):
            return loss_of(self.net, torch.randn(8, 16))

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
    options |= {"strategy": ModelParallelStrategy(4, 1), "devices": 2, "num_nodes": 2, "use_distributed_sampler": False}
    each = lightning.Trainer(accelerator="cpu", max_steps=STEPS, accumulate_grad_batches=PASSES, **options)
    disttrain.attach(each, strategy="econtrol")
    each.fit(Model(), DataLoader(range(STEPS * PASSES)))


def passes_and_exchanges(train, folder):
    quiet()
    os.environ |= {"LOCAL_RANK": str(rank() % 2), "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": str(rank() // 2)}
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    events = []
    for name, letter in {"_end_backward": "b", "_finish": "e", "exchange": "s"}.items():
        original = getattr(HybridRoute, name)
        setattr(HybridRoute, name, lambda *given, call=original, letter=letter: (events.append(letter), call(*given))[1])
    train(folder)
    return "".join(events)


@pytest.mark.slow
@pytest.mark.new_processes
@pytest.mark.parametrize("train", [by_config, by_run, by_trainer_on_a_hybrid_mesh, by_lightning])
def test_the_exchange_ends_with_the_last_backward_pass_and_the_step_makes_none(launched, tmp_path, train):
    assert set(launched(4, passes_and_exchanges, train, tmp_path)) == {("b" * PASSES + "es") * STEPS}


def sendings_of_each_bucket(folder):
    on_hosts_of(2)
    with patch.object(GradientBucket, "add_received_", autospec=True, side_effect=GradientBucket.add_received_) as sending:
        by_trainer(folder)
    names = [call.args[0].shards[0].name for call in sending.call_args_list]
    return Counter(name for name in names if "of block" in name)  # the check at the start has a bucket of its own


@pytest.mark.slow
@pytest.mark.new_processes
def test_a_trainers_full_shard_sends_each_bucket_once_in_a_step(launched, tmp_path):
    for counts in launched(4, sendings_of_each_bucket, tmp_path):
        assert set(counts.values()) == {STEPS}
