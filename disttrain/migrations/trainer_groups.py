"""Up to version 0.5, an optimizer that replaced a Trainer's had one group for each role, whatever groups the Trainer's own had.

A checkpoint loads only into the groups that have written it. It brings their rates and decays.
"""

from pathlib import Path

import torch
from torch.optim import Optimizer


def has_other_groups(checkpoint: str, optimizer: Optimizer) -> bool:
    """Goes by the scheduler's file, which is small, and has one form also where the optimizer's is sharded."""
    try:
        rates = torch.load(Path(checkpoint, "scheduler.pt"), map_location="cpu", weights_only=True)["_last_lr"]
    except Exception:  # torch.load has no error of its own, and the Trainer reports a damaged file
        return False
    return len(rates) != len(optimizer.param_groups)
