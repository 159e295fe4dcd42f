"""Accelerate, transformers, TRL and Lightning as sites whose models FSDP2 has sharded."""

import contextlib
import io
import os

import pytest
import torch
from torch.utils.data import DataLoader

import disttrain
from disttrain.cli.commands.stores import new_run
from disttrain.core.dtensors import is_sharded
from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.optim import MuonConfig
from tests.integrations.hosts import TEXT, callback, llama, quiet, rank, said, tokenizer
from tests.integrations.sharded_trainers import digest, let_accelerate_shard_on_cpus
from tests.integrations.sites import loss_of, network
from tests.integrations.trainers import trainer

STEPS, slow = 12, pytest.mark.slow
ROUNDS = {"strategy": "thin_link", "period": 3, "pace": "equal"}
WORST_IS_BEST = {"eval_strategy": "steps", "eval_steps": 8, "metric_for_best_model": "loss", "greater_is_better": True}
pytestmark = pytest.mark.new_processes


def a_line(folder, sites=1):
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        new_run(str(folder), min_workers=sites)
    return printed.getvalue().split()[0]


def joining(line):
    """Without a line, the run is plain FSDP."""
    return {"strategy": "ddp"} if line is None else {"join": line} | ROUNDS


def in_a_site(function, folder, *arguments):
    """The first two processes are a sharded site, and a third one is a whole site."""
    quiet()
    shards = rank() < 2
    os.environ |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    if not shards:
        for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
            del os.environ[name]
    (own := folder / ("sharded" if shards else "whole")).mkdir(exist_ok=True)
    os.chdir(own)
    return function(own, shards, *arguments)


# --- Accelerate ----------------------------------------------------------------------------------------------------------


def with_accelerate(folder, shards, line):
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    let_accelerate_shard_on_cpus()
    accelerator = Accelerator(fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2) if shards else None)
    model = network()
    if shards:
        model, too_early = accelerator.prepare(model, MuonConfig().build(model))
        with pytest.raises(UserError, match="then build the optimizer"):
            disttrain.attach(model, too_early, steps=STEPS, join=a_line(folder / f"store{rank()}"), **ROUNDS)
    optimizer = accelerator.prepare_optimizer(MuonConfig().build(model))
    assert all(is_sharded(each) == shards for each in model.parameters())
    exchange = disttrain.attach(model, optimizer, steps=STEPS, join=line, **ROUNDS)
    torch.manual_seed(os.getpid())
    while not exchange.should_stop:
        accelerator.backward(loss_of(model, torch.randn(8, 16)))
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    exchange.finish()
    return digest(model)


def test_accelerates_sharded_site_ends_with_the_weights_of_a_whole_one(launched, tmp_path):
    (result,) = set(launched(3, in_a_site, with_accelerate, tmp_path, a_line(tmp_path / "store", 2)))
    assert result != digest(network())


def accelerate_without_a_line(folder, _):
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    let_accelerate_shard_on_cpus()
    accelerator, model = Accelerator(fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2)), network()
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    exchange = disttrain.attach(model, optimizer, "ddp")
    accelerator.backward(loss_of(model, torch.randn(8, 16)))
    optimizer.step()
    assert all(map(is_sharded, exchange.finish().parameters()))
    return exchange.step, digest(model)


@slow
def test_accelerate_without_a_line_is_plain_fsdp(launched, tmp_path):
    ((steps, result),) = set(launched(2, in_a_site, accelerate_without_a_line, tmp_path))
    assert steps == 1
    assert result != digest(network())


# --- transformers and TRL ------------------------------------------------------------------------------------------------


def with_trl(folder, shards, line):
    """Only the whole site saves checkpoints, so the best weights have to come from there."""
    from datasets import Dataset
    from peft import LoraConfig
    from safetensors.torch import load_file
    from trl import SFTConfig, SFTTrainer

    let_accelerate_shard_on_cpus()
    best = {"save_steps": 8, "load_best_model_at_end": True}
    own = {"fsdp": True, "save_strategy": "no"} if shards else best
    common = {"use_cpu": True, "bf16": False, "report_to": [], "learning_rate": 0.01, "per_device_train_batch_size": 2}
    arguments = SFTConfig(str(folder), max_steps=STEPS, **WORST_IS_BEST | common | own)
    data = Dataset.from_dict({"text": TEXT[:32]})
    each = SFTTrainer(llama(), arguments, None, data, data.take(4), tokenizer(), peft_config=LoraConfig(r=2))
    disttrain.attach(each, join=line, **ROUNDS)
    each.train()
    assert all(is_sharded(parameter) == shards for parameter in each.model.parameters())
    assert each.state.best_global_step < STEPS
    each.save_model("result")
    each.accelerator.wait_for_everyone()
    adapter = load_file("result/adapter_model.safetensors")
    assert all(matrix.any() for matrix in adapter.values())
    return digest(each.model), sha256_of(dict(sorted(adapter.items())))


@slow
def test_trl_with_a_sharded_base_saves_the_best_adapter_of_a_whole_site(launched, tmp_path):
    assert len(set(launched(3, in_a_site, with_trl, tmp_path, a_line(tmp_path / "store", 2)))) == 1


def with_a_trainer(folder, shards, line):
    """Only the sharded site saves checkpoints."""
    let_accelerate_shard_on_cpus()
    best = {"fsdp": True, "load_best_model_at_end": True}
    each = trainer(folder, STEPS, 8, **WORST_IS_BEST | (best if shards else {"save_strategy": "no"}))
    disttrain.attach(each, MuonConfig(), join=line, **ROUNDS)
    each.train()
    assert all(is_sharded(parameter) == shards for parameter in each.model.parameters())
    assert each.state.best_global_step < STEPS
    return digest(each.model)


@slow
def test_a_sharded_trainer_hands_its_best_weights_to_a_whole_one(launched, tmp_path):
    (result,) = set(launched(3, in_a_site, with_a_trainer, tmp_path, a_line(tmp_path / "store", 2)))
    assert result != digest(llama())


def trainers_in_turn(folder, _, lines, optimizer, kind):
    from transformers import LlamaForCausalLM

    let_accelerate_shard_on_cpus()
    words, results = said(), []
    for line, checkpoint in zip(lines, (None, str(folder / "checkpoint-5")), strict=True):
        settings = {"fsdp": True, "fsdp_config": {"state_dict_type": kind}, "optim": "adamw_torch" if "FULL" in kind else "sgd"}
        each = trainer(folder, STEPS, eval_strategy="steps", eval_steps=4, **settings)
        exchange = disttrain.attach(each, optimizer, **joining(line))
        steps = []
        each.add_callback(
            callback(on_step_end=lambda *_, steps=steps, handle=exchange: steps.append(handle.attached.counts.steps))
        )
        each.train(resume_from_checkpoint=checkpoint)
        assert is_sharded(each.model.lm_head.weight)
        first = 6 if checkpoint else 1
        assert steps == list(range(first, STEPS + 1) if line else range(1, STEPS + 2 - first))
        results.append(digest(each.model))
    each.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
    each.save_model("result")
    each.accelerator.wait_for_everyone()
    return {*results, digest(LlamaForCausalLM.from_pretrained("result"))}, words()


@slow
@pytest.mark.parametrize(
    ("optimizer", "kind"), [(None, "FULL_STATE_DICT"), (MuonConfig(), "FULL_STATE_DICT"), (None, "SHARDED_STATE_DICT")]
)
def test_a_sharded_trainer_resumes_bitwise_and_saves_its_result(launched, tmp_path, optimizer, kind):
    lines = [a_line(tmp_path / name) for name in "ab"]
    results, words = launched(2, in_a_site, trainers_in_turn, tmp_path, lines, optimizer, kind)[0]
    assert len(results) == 1
    assert ("save_model() writes nothing" in words) == (kind == "SHARDED_STATE_DICT")


def without_a_line(folder, shards):
    let_accelerate_shard_on_cpus()
    with pytest.raises(UserError, match=r"under auto each host has its own.*join=LINE"):
        disttrain.attach(trainer(folder, STEPS, fsdp=True), strategy="auto")
    return trainers_in_turn(folder, shards, [None, None], MuonConfig(), "FULL_STATE_DICT")


@slow
def test_a_sharded_trainer_without_a_line_is_plain_fsdp_and_resumes_bitwise(launched, tmp_path):
    results, words = launched(2, in_a_site, without_a_line, tmp_path)[0]
    assert len(results) == 1
    assert results != {digest(llama())}
    assert "plain FSDP on 2 processes" in words
    assert "begins anew" not in words


# --- Lightning -----------------------------------------------------------------------------------------------------------


def fitted(folder, shards, line, keeps=True, checkpoint=None):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import ModelParallelStrategy
    from torch.distributed.fsdp import fully_shard

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def configure_model(self):
            if shards and not is_sharded(self.net[0].weight):
                for part in (self.net[2], self.net):
                    fully_shard(part, mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch, _):
            return loss_of(self.net, batch)

        def validation_step(self, batch, _):
            self.log("val_loss", loss_of(self.net, batch), sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    model, rows = Model(), torch.randn(32, 16, generator=torch.Generator().manual_seed(rank()))
    keeper = ModelCheckpoint(folder, "{step}", monitor="val_loss", mode="max", save_top_k=-1 if keeps else 0)
    strategy = {"strategy": ModelParallelStrategy(2, 1), "devices": 2, "use_distributed_sampler": False} if shards else {}
    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    each = lightning.Trainer(accelerator="cpu", max_steps=STEPS, callbacks=[keeper], gradient_clip_val=1, **strategy | silent)
    disttrain.attach(each, **joining(line))
    each.fit(model, DataLoader(rows, 8), DataLoader(rows[:16], 8), ckpt_path=checkpoint)
    assert all(is_sharded(parameter) == shards for parameter in model.parameters())
    return each, model, keeper


def with_lightning(folder, shards, line, sharded_keeps):
    each, model, keeper = fitted(folder, shards, line, keeps=shards == sharded_keeps)
    last = digest(model)
    each.validate(model, DataLoader(torch.ones(2, 16)), ckpt_path=keeper.best_model_path, verbose=False)
    for part in model.modules():
        getattr(part, "reshard", int)()
    return last, digest(model)


@slow
@pytest.mark.parametrize("sharded_keeps", [True, False])
def test_lightnings_sharded_site_has_the_last_and_the_best_weights_of_a_whole_one(launched, tmp_path, sharded_keeps):
    ((last, best),) = set(launched(3, in_a_site, with_lightning, tmp_path, a_line(tmp_path / "store", 2), sharded_keeps))
    assert last != best


def fits_in_turn(folder, shards, lines):
    checkpoints = None, folder / "step=4.ckpt"
    return {digest(fitted(folder, shards, line, checkpoint=path)[1]) for line, path in zip(lines, checkpoints, strict=True)}


@slow
@pytest.mark.parametrize("joins", [True, False])
def test_lightnings_sharded_site_resumes_bitwise(launched, tmp_path, joins):
    lines = [a_line(tmp_path / name) if joins else None for name in "ab"]
    assert len(launched(2, in_a_site, fits_in_turn, tmp_path, lines)[0]) == 1
