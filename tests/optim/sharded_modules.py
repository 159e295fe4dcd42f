"""A module that is hard to shard, with meshes and recorded gradients for it."""

import torch
from torch import nn

from disttrain.worlds.shards import placed_like
from tests.device import DEVICE


class Odd(nn.Module):
    """Shapes that do not divide, fewer rows than processes, and tied, fused, stacked and convolutional weights."""

    def __init__(self):
        super().__init__()
        self.embedding, self.qkv = nn.Embedding(11, 7), nn.Linear(7, 23)
        self.layers = nn.ModuleList(nn.Linear(7, 7) for _ in range(5))
        self.one_row, self.two_rows, self.conv = nn.Linear(12, 1), nn.Linear(12, 2), nn.Conv1d(3, 5, 3)
        self.experts = nn.Parameter(torch.randn(4, 5, 9))
        self.head = nn.Linear(7, 11, bias=False)
        self.head.weight, self.layers[1].weight = self.embedding.weight, self.layers[0].weight


def mesh_of(*shape):
    from torch.distributed.device_mesh import init_device_mesh

    return init_device_mesh(DEVICE.type, shape, mesh_dim_names=("a", "b")[: len(shape)])


def give_gradients(model, step):
    generator = torch.Generator().manual_seed(step)
    for parameter in model.parameters():
        parameter.grad = placed_like(torch.randn(parameter.shape, generator=generator).to(parameter.dtype), parameter)
    if step in (0, 3):
        model.layers[3].weight.grad = None
