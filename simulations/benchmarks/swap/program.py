"""An ordinary FSDP2 program, which knows nothing of disttrain. It trains a small transformer from scratch by AdamW.

Its text is the bytes of Python's standard library. It computes and prints as `full_shard/fsdp_program.py` does.
"""

import argparse

import torch
import torch.distributed as dist

from simulations.benchmarks.full_shard.fsdp_program import HELD_OUT_ROWS, shard, tell, train
from simulations.benchmarks.full_shard.pretraining import rows_of_the_library, untrained


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--rows", type=int, default=32, help="the rows of a process in a step")
    parser.add_argument("--width", type=int, default=128)
    parser.add_argument("--lr", type=float, default=4e-3)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    dist.init_process_group("gloo")
    rows = rows_of_the_library()
    is_held_out = torch.arange(len(rows)) % (len(rows) // HELD_OUT_ROWS) == 0
    model = untrained(options.width, options.seed)
    tell(f"parameters {sum(each.numel() for each in model.parameters())}")
    shard(model)
    train(model, options, rows[~is_held_out])
    with torch.no_grad():
        tell(f"loss {model(rows[is_held_out].long()):.5f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
