"""Trainers as sites on a GPU without bfloat16, or with little memory."""

import os
from importlib import import_module

import pytest
import torch
from torch.utils.data import DataLoader

import disttrain
from disttrain.cli.selftest.problem import held_out_loss, loss_of, network, samples
from disttrain.hub.store.joining import new_line
from disttrain.worlds.world import CPU
from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine
from tests.integrations.sites import line as line

pytestmark = pytest.mark.slow
STEPS = 24


def trainer(folder, **options):
    transformers = import_module("transformers")
    settings = {"max_steps": STEPS, "learning_rate": 1e-2, "save_strategy": "no", "report_to": "none", "disable_tqdm": True}
    arguments = transformers.TrainingArguments(folder, dataloader_pin_memory=False, **settings, **options)
    rows = [{"inputs": each} for each in samples(0, 512)]
    return transformers.Trainer(import_module("disttrain.cli.selftest.trainer").TinyModel(), arguments, train_dataset=rows)


def on_a_t4(folder, optimizer):
    os.chdir(folder)
    for key in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"):
        del os.environ[key]
    import_module("disttrain.cli.selftest.trainer")
    import_module("accelerate.state").get_torch_accelerator_backend = lambda: ("cuda", torch.cuda)
    with machine(FakeCuda((7, 5))) as gpu:
        each = trainer("out", fp16=True, optim=optimizer, per_device_train_batch_size=32)
        each.accelerator.scaler._init_scale = 2.0**24
        exchange = disttrain.attach(each, strategy="auto", join=new_line(str(folder / "store")).text())
        each.train()
        steps = each.state.global_step, each.lr_scheduler.last_epoch, exchange.step
        return steps, exchange.summary()["non_finite_steps"], held_out_loss(each.model.network), gpu.dtypes


@pytest.mark.parametrize("optimizer", ["adamw_torch", "adamw_torch_fused"])
def test_a_trainer_in_float16_counts_the_steps_that_overflow(launched, tmp_path, optimizer):
    steps, skipped, loss, dtypes = launched(1, on_a_t4, tmp_path, optimizer)[0]
    assert steps == (STEPS,) * 3
    assert skipped > 0
    assert torch.float16 in dtypes
    assert loss < 0.7 * held_out_loss(network(CPU))


def test_lightning_in_float16_counts_them_too_and_still_clips(line):
    lightning = import_module("lightning.pytorch")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network(CPU)

        def training_step(self, batch, _):
            return loss_of(self.network, batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-2)

    precision = lightning.plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=2.0**24))
    each = lightning.Trainer(
        max_steps=STEPS, plugins=[precision], gradient_clip_val=1.0, logger=False, enable_checkpointing=False
    )
    exchange, module = disttrain.attach(each, strategy="auto", join=line), Module()
    each.fit(module, DataLoader(samples(0, 1024), 32))
    assert (each.global_step, exchange.step) == (STEPS, STEPS)
    assert exchange.summary()["non_finite_steps"] > 0
    assert held_out_loss(module.network) < 0.7 * held_out_loss(network(CPU))


def test_fabrics_scaler_is_found(line):
    fabric = import_module("lightning.fabric")
    precision = fabric.plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=2.0**24))
    each, model = fabric.Fabric(accelerator="cpu", plugins=[precision]), network(CPU)
    model, optimizer = each.setup(model, torch.optim.AdamW(model.parameters(), 1e-2))
    exchange = disttrain.attach(model, optimizer, "thin_link", period=4, steps=STEPS, join=line)
    for step in range(STEPS):
        each.backward(loss_of(model, samples(step)))
        optimizer.step()
        optimizer.zero_grad()
    exchange.finish()
    assert exchange.step == STEPS
    assert exchange.summary()["non_finite_steps"] > 0


def test_a_lack_of_memory_in_step_1_does_not_use_up_the_line(line):
    def runs_out_of_memory(module, args, kwargs):
        if len(kwargs["inputs"]) > 28:
            raise RuntimeError("CUDA out of memory.")

    each = trainer("out", per_device_train_batch_size=32, auto_find_batch_size=True, use_cpu=True)
    each.model.register_forward_pre_hook(runs_out_of_memory, with_kwargs=True)
    exchange = disttrain.attach(each, strategy="auto", join=line)
    each.train()
    assert (exchange.step, exchange.summary()["cut_off"]) == (STEPS, None)
    assert each._train_batch_size <= 28
