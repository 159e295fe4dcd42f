"""An ordinary DeepSpeed program, which knows nothing of disttrain. It makes the fine-tuning of `fsdp_program.py`.

All settings of ZeRO are DeepSpeed's defaults. It prints the same lines as that program.
"""

import argparse
import os
from typing import Any

import torch
import torch.distributed as dist

from simulations.benchmarks.full_shard.fsdp_program import (
    batches_for,
    held_out_loss,
    loaded,
    parser_for,
    rate_factor,
    rows_of_the_manual,
    tell,
)


def deepspeed_on_cpus() -> Any:
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed

    deepspeed.ops.__compatible_ops__ = {"deepspeed_shm_comm": False}  # its extension for shared memory would be compiled first
    return deepspeed


def engine_for(deepspeed: Any, model: torch.nn.Module, options: argparse.Namespace) -> Any:
    optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate_factor(step, options.steps))
    config = {
        "train_micro_batch_size_per_gpu": options.rows,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": options.stage},
    }
    return deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=schedule, config=config)[0]


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--stage", type=int, default=3)
    options = parser.parse_args()
    deepspeed = deepspeed_on_cpus()
    deepspeed.init_distributed("gloo")
    model = loaded(options.weights)
    engine = engine_for(deepspeed, model, options)
    for step, batch in enumerate(batches_for(options, rows_of_the_manual(held_out=False)), 1):
        loss = engine(batch)
        engine.backward(loss)
        engine.step()
        tell(f"step {step} {loss.item():.4f}")
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        tell(f"loss {held_out_loss(model.state_dict()):.5f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
