"""Real architectures end as under torch's DDP, and learn under the layers."""

import re

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.hashes import sha256_of
from disttrain.optim import COSMOSConfig
from tests.driver.loops import logged, results_of, slow_after
from tests.integrations.zoo import ZOO

UNLIKE = ["mixtral", "resnet", "t5", "mamba", "esm2", "unet"]
LAYERS = ["quantized", "co2", "gossip"]
OPTIMIZERS = {
    "adamw": lambda module: torch.optim.AdamW(module.parameters(), lr=1e-2),
    "cosmos": lambda module: COSMOSConfig(lr=1e-2, adamw_lr=1e-2, rank=4).build(module),
}


def seed_all(seed):
    torch.manual_seed(seed)
    np.random.seed(seed)  # the speech models draw their masks by numpy


@torch.no_grad()
def held_out_loss(name, module):
    seed_all(0)
    loss = float(ZOO[name].loss(module.eval(), torch.Generator().manual_seed(0)))
    module.train()
    return loss


def trained(name, strategy, steps, optimizer="adamw"):
    """Returns a hash of the parameters, one of the whole state, the loss before and after, and disttrain's warnings."""
    seed_all(0)
    module = ZOO[name].build()
    if name in ("resnet", "convnext", "unet"):
        module.to(memory_format=torch.channels_last)
    strides = [each.stride() for each in module.parameters()]
    before = held_out_loss(name, module)
    model = DistributedDataParallel(module, find_unused_parameters=True)
    optimizer = OPTIMIZERS[optimizer](module)
    with logged() as said:
        exchange = strategy and disttrain.attach(model, optimizer, strategy, steps=steps)
        seed_all(1 + dist.get_rank())
        generator = torch.Generator().manual_seed(1 + dist.get_rank())
        for _ in range(steps):
            ZOO[name].loss(model, generator).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        if exchange:
            exchange.finish()
    assert [each.stride() for each in module.parameters()] == strides
    return {
        "parameters": sha256_of(dict(module.named_parameters())),
        "state": sha256_of(module.state_dict()),
        "before": before,
        "after": held_out_loss(name, module),
        "faults": [line for line in said if re.search(r"\bdiffers?\b", line)],
    }


results = results_of(2)


@pytest.mark.parametrize("name", slow_after(len(UNLIKE), dict.fromkeys([*UNLIKE, *ZOO])))
def test_ddp_ends_bitwise_as_torchs(results, name):
    theirs = results(trained, name, None, 3)[0]
    assert theirs["after"] != theirs["before"]
    assert np.isfinite(theirs["after"])
    for worker in results(trained, name, "ddp", 3):
        assert worker == theirs


CASES = [(name, layer, optimizer) for optimizer in OPTIMIZERS for layer in LAYERS for name in UNLIKE]
ONE_OF_EACH = CASES[::7]


@pytest.mark.parametrize(("name", "layer", "optimizer"), slow_after(len(ONE_OF_EACH), dict.fromkeys(ONE_OF_EACH + CASES)))
def test_unlike_architectures_learn_under_the_layers(results, name, layer, optimizer):
    first, second = results(trained, name, layer, 40, optimizer)
    assert first["state"] == second["state"]
    assert first["after"] < 0.7 * first["before"]
    assert not first["faults"]
