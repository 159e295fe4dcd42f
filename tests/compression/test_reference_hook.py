"""``attach`` with ``econtrol`` computes what a plain hook for DDP does."""

from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.compression import RowColumn, compressors
from tests.compression.own_compressors import Signs
from tests.compression.vectors import gaussian
from tests.reference.econtrol_hook import econtrol_hook


def trained(world, compressor, is_attached):
    torch.manual_seed(0)
    # Each matrix is one tile, so tiles have the scales that the hook gives each parameter.
    model = DistributedDataParallel(nn.Sequential(nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 128), nn.Linear(128, 128)))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    if is_attached:
        with patch.dict(compressors._classes, signs=Signs):  # later tests use this process too
            exchange = disttrain.attach(model, optimizer, "econtrol", compressor=compressor)
    else:
        model.register_comm_hook((compressor, {}), econtrol_hook)
    for x in gaussian(50, 16, 128, seed=world.rank, dtype=torch.float32):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if is_attached:
        exchange.finish()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize("compressor", [RowColumn(bits=2), Signs()], ids=str)
def test_attach_ends_bitwise_with_the_weights_of_the_plain_hook(workers, compressor):
    first, *others = [*workers(2, trained, compressor, False), *workers(2, trained, compressor, True)]
    assert all(torch.equal(first, each) for each in others)
