"""Gives lanes the streams of the fake GPU."""

import torch

from disttrain.worlds import torch_world
from tests.fake_machine import STREAMS

GPU = torch.device("cuda", 0)


def simulate_streams(at_once):
    for name, fake in STREAMS.items():
        setattr(torch.cuda, name, fake)
    torch.cuda.set_device = lambda device: None
    torch_world.runs_inline = lambda lane: at_once  # as with nccl
