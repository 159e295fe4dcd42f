"""Models for scripts that train under FSDP."""

import pytest
import torch
from torch import nn

needs_unused_parameters = pytest.mark.skipif(
    torch.__version__ < "2.13", reason="FSDP reduces parameters that only some processes have used from torch 2.13 on"
)


class Blocks(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks, self.head = nn.ModuleList(nn.Linear(5, 5) for _ in range(2)), nn.Linear(5, 1)

    def forward(self, x):
        for block in self.blocks:
            x = block(x).tanh()
        return self.head(x)[:, 0]


class Experts(nn.Module):
    """Takes another expert in each process."""

    def __init__(self, choice):
        super().__init__()
        self.choice, self.experts = choice, nn.ModuleDict({str(each): nn.Linear(5, 1, bias=False) for each in range(2)})

    def forward(self, x):
        return self.experts[str(self.choice)](x).sum()
