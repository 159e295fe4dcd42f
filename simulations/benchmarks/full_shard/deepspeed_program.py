"""An ordinary DeepSpeed program, which knows nothing of disttrain. It trains a wider model of `fsdp_program.py` in bfloat16.

All settings of ZeRO are DeepSpeed's defaults. It prints the same lines as that program.
"""

import argparse
import os
from typing import Any

import torch
import torch.distributed as dist

from simulations.benchmarks.full_shard.fsdp_program import Transformer, rate_factor, rows_of, tell

WIDTH, BLOCKS = 512, 7
HELD_OUT_ROWS = 128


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
        "zero_optimization": {"stage": options.stage, "zero_hpz_partition_size": options.hpz},
    }
    return deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=schedule, config=config)[0]


def train(engine: Any, options: argparse.Namespace) -> None:
    rows = rows_of(held_out=False)
    order = torch.Generator().manual_seed(options.seed)
    batches = torch.randint(len(rows), (options.steps, dist.get_world_size(), options.rows), generator=order)
    for step, batch in enumerate(batches[:, dist.get_rank()], 1):
        loss = engine(rows[batch].long())
        engine.backward(loss)
        engine.step()
        tell(f"step {step} {loss.item():.4f}")


@torch.no_grad()
def held_out_loss(deepspeed: Any, model: torch.nn.Module) -> float:
    whole = Transformer(WIDTH, BLOCKS)
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        whole.load_state_dict(model.state_dict())
    rows = rows_of(held_out=True)
    spread = rows[:: len(rows) // HELD_OUT_ROWS][:HELD_OUT_ROWS]
    loss = whole(spread[dist.get_rank() :: dist.get_world_size()].long())
    dist.all_reduce(loss)
    return float(loss) / dist.get_world_size()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stage", type=int, default=3)
    parser.add_argument("--hpz", type=int, default=1, help="ZeRO++'s second partition of the weights, inside each host")
    parser.add_argument("--steps", type=int, default=64)
    parser.add_argument("--rows", type=int, default=2, help="the rows of a process in a step")
    parser.add_argument("--lr", type=float, default=1e-3)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    deepspeed = deepspeed_on_cpus()
    deepspeed.init_distributed("gloo")
    torch.manual_seed(options.seed)
    model = Transformer(WIDTH, BLOCKS)
    tell(f"parameters {sum(each.numel() for each in model.parameters())}")
    train(engine_for(deepspeed, model, options), options)
    tell(f"loss {held_out_loss(deepspeed, model):.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
