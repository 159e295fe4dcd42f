"""Pretrains the model that `link.py` fine-tunes, on Python's standard library. Its weights end with a large model's size."""

import sys
import sysconfig
from pathlib import Path

import torch
from torch import Tensor, nn

from simulations.benchmarks.full_shard.fsdp_program import WIDTH, Transformer, rate_factor, rows_of

STEPS, ROWS, RATE = 300, 16, 5e-4
FIRST_DEVIATION = 0.016


def pretrained(folder: Path) -> Path:
    """Returns the file of the weights, which it makes if the folder lacks it."""
    path = folder / "pretrained.pt"
    if not path.exists():
        model = pretrain()
        size = nn.utils.parameters_to_vector(model.parameters()).abs().median()
        print(f"The pretrained weights have a median size of {size:.4f}.", file=sys.stderr)
        torch.save(model.state_dict(), path)
    return path


def untrained(width: int, seed: int) -> Transformer:
    torch.manual_seed(seed)
    model = Transformer(width)
    for parameter in model.parameters():
        if parameter.ndim > 1:
            nn.init.normal_(parameter, std=FIRST_DEVIATION)
    return model


def rows_of_the_library() -> Tensor:
    return rows_of(b"".join(file.read_bytes() for file in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))))


def pretrain() -> nn.Module:
    model = untrained(WIDTH, seed=0)
    rows = rows_of_the_library()
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate_factor(step, STEPS))
    for batch in torch.randint(len(rows), (STEPS, ROWS)):
        model(rows[batch].long()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return model
