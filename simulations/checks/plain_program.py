"""A plain DDP program that knows nothing of disttrain, for `check_profile.py`. It prints the mean seconds of its later steps."""

import argparse
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

WIDTH, LAYERS, BATCH = 512, 4, 1024
UNTIMED_STEPS = 5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=70)
    parser.add_argument("--sleep", type=float, default=0.0, help="seconds that every worker adds to each forward pass")
    parser.add_argument("--loading", type=float, default=0.0, help="seconds that the data loader needs for a batch")
    parser.add_argument("--straggling", type=float, default=0.0, help="seconds that worker 1 loses in each forward pass")
    parser.add_argument("--no-exchange", action="store_true", help="keep the gradients, and only wait for the others")
    arguments = parser.parse_args()

    def collate(rows: Any) -> Tensor:
        time.sleep(arguments.loading)
        return rows[0]

    dist.init_process_group("gloo")
    layers = [each for _ in range(LAYERS) for each in (nn.Linear(WIDTH, WIDTH), nn.ReLU())]
    model = DistributedDataParallel(nn.Sequential(*layers))
    model.require_backward_grad_sync = not arguments.no_exchange
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    batches: Any = [torch.randn(BATCH, WIDTH)] * arguments.steps
    for step, inputs in enumerate(DataLoader(batches, collate_fn=collate)):
        if step == UNTIMED_STEPS:
            start = time.perf_counter()
        loss = (model(inputs) - inputs).square().mean()
        time.sleep(arguments.sleep + (arguments.straggling if dist.get_rank() == 1 else 0.0))
        loss.backward()
        if arguments.no_exchange:
            dist.barrier()
        optimizer.step()
        optimizer.zero_grad()
    print((time.perf_counter() - start) / (arguments.steps - UNTIMED_STEPS))
    dist.barrier()


if __name__ == "__main__":
    main()
