"""Trainers of TRL and Lightning under DeepSpeed. As a script, it is a program that knows nothing of disttrain.

python -m tests.routes.deepspeed.with_deepspeed.trainers dpo|lightning|loop STAGE STEPS
"""

import os
import sys
from pathlib import Path

import torch

from tests.routes.deepspeed.with_deepspeed.on_cpus import (
    deepspeed,
    let_lightning_take_cpus_for_gpus,
    let_trainers_take_cpus_for_gpus,
)


def config_of(stage):
    zero = {"stage": stage, "stage3_param_persistence_threshold": "auto", "stage3_gather_16bit_weights_on_model_save": True}
    automatic = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping")
    return {"zero_optimization": zero, "bf16": {"enabled": "auto"}} | dict.fromkeys(automatic, "auto")


def dpo_trainer(stage, folder, steps, **settings):
    """Without a ``stage``, Accelerate's launcher gives it."""
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    from tests.integrations.hosts import TEXT, llama, tokenizer

    let_trainers_take_cpus_for_gpus()
    models = [llama(64), llama(64)]
    usual = {"bf16": True, "learning_rate": 1e-3, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    quiet = {"report_to": [], "disable_tqdm": True, "save_strategy": "no"}
    config = config_of(stage) if stage else None
    arguments = DPOConfig(str(folder), max_steps=steps, max_length=64, deepspeed=config, **usual | quiet | settings)
    pairs = Dataset.from_list([{"prompt": each[:20], "chosen": each[20:], "rejected": each[20:][::-1]} for each in TEXT])
    return DPOTrainer(*models, args=arguments, train_dataset=pairs, eval_dataset=pairs.take(8), processing_class=tokenizer())


def lightning_trainer(stage, steps):
    """Returns the trainer and the arguments of its ``fit``."""
    import lightning
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = network()

        def training_step(self, batch):
            return loss_of(self.layers, batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=3e-3)

    strategy = let_lightning_take_cpus_for_gpus()(cluster_environment=TorchElasticEnvironment(), config=loop_config(stage))
    per_host = int(os.environ["LOCAL_WORLD_SIZE"])
    cluster = {"accelerator": "cpu", "devices": per_host, "num_nodes": int(os.environ["WORLD_SIZE"]) // per_host}
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(strategy=strategy, max_steps=steps, accumulate_grad_batches=2, **cluster, **quiet)
    return trainer, (Regression(), torch.utils.data.DataLoader(torch.randn(4096, 64), batch_size=8))


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 64))


def loss_of(model, inputs):
    return (model(inputs) - inputs).square().mean()


def loop_config(stage):
    zero = {"stage": stage, "stage3_param_persistence_threshold": 100, "reduce_bucket_size": 10**5}
    return {"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero}


def train_a_loop(stage, steps):
    model = network()
    config = loop_config(stage) | {"gradient_accumulation_steps": 2}
    engine = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters(), lr=3e-3), config=config)[0]
    torch.manual_seed(engine.global_rank)
    for _ in range(2 * steps):
        engine.backward(loss_of(engine, torch.randn(8, 64)))
        engine.step()
    engine.save_checkpoint("out")
    return model


def is_exact(model, saved=None):
    """Returns whether the model's weights, or the ``saved`` ones, are the master weights, rounded. All processes must call it."""
    masters = {name: deepspeed.utils.safe_get_full_fp32_param(each) for name, each in model.named_parameters()}
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        weights = saved or dict(model.named_parameters())
        return all(torch.equal(weights[name], each.to(weights[name].dtype)) for name, each in masters.items())


def main(kind, stage, steps):
    if kind == "dpo":
        trainer = dpo_trainer(stage, Path("out"), steps)
        trainer.train()
        model = trainer.model
    elif kind == "lightning":
        trainer, (model, loader) = lightning_trainer(stage, steps)
        trainer.fit(model, loader)
    else:
        model = train_a_loop(stage, steps)
    print(f"exact: {is_exact(model)}", file=sys.stderr)


if __name__ == "__main__":
    kind, stage, steps = sys.argv[-3:]  # DeepSpeed's launcher puts --local_rank first
    main(kind, int(stage), int(steps))
