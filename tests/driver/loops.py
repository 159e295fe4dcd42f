"""A small regression in a bare loop around torch's DDP, on data that differ between the workers."""

import functools
import gc
import logging
import os
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.driver.attachment import attach
from disttrain.strategies import strategies
from disttrain.worlds import TorchWorld
from tests.kit import _in_world, run_workers

ROUNDS = {"period": 4}
APART = {"thin_link": ROUNDS, "co2": ROUNDS, "streaming_diloco": ROUNDS | {"fragments": 2}, "dpsgd": {}, "choco": {}}
TOGETHER = {"ddp": {}, "ddp_cast": {}, "compressed": {}}
SETTINGS = APART | TOGETHER | {"diloco": ROUNDS, "local_sgd": ROUNDS, "noloco": ROUNDS, "gradient_tracking": {}}


def small_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))


def batch(step, rank=None):
    rank = dist.get_rank() if rank is None else rank
    teachers = torch.randn(4, 8, 4, generator=torch.Generator().manual_seed(0)) / 3
    inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(1000 * step + rank + 1))
    return inputs, inputs @ (teachers[3] + 0.3 * teachers[rank])


def loss(model, step):
    return nn.functional.mse_loss(model(batch(step)[0]), batch(step)[1])


def train(model, optimizer, steps, loss=loss):
    for step in steps:
        loss(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def flat(*modules):
    return torch.cat([p.detach().flatten().float() for module in modules for p in module.parameters()])


def adamw(parameters):
    return torch.optim.AdamW(parameters, 1e-2)


def attached(model, optimizer, name, **settings):
    """The driver at work as under ``disttrain.attach``."""
    strategy = strategies[name](**SETTINGS.get(name, {}) | settings).build()
    exchange = attach(model, strategy, TorchWorld(), uneven=True)
    exchange.register_optimizer(optimizer, sees_overflow=False)
    return exchange


def begun(name, module=None, optimizer=adamw, **ddp_options):
    model = DistributedDataParallel(module or small_model(), **ddp_options)
    optimizer = optimizer(model.parameters())
    return model, optimizer, name and attached(model, optimizer, name)


def _call(world, function, arguments):
    gc.freeze()  # finish() searches the objects, of which imports have made a million
    return function(*arguments)


def results_of(size):
    """A fixture: ``results(function, *arguments)`` is what each of ``size`` workers returns. Each case runs once."""

    @pytest.fixture(scope="module")
    def results(server, idle, tmp_path_factory):
        @functools.cache
        def run(function, *arguments):
            folder = tmp_path_factory.mktemp("case")
            return run_workers(server, folder, size, _in_world, _call, (function, arguments), timeout=120, kept=idle)

        return run

    return results


def slow_after(number, cases):
    """The parameters of a test, of which only the first ``number`` are not slow."""
    rows = [case if isinstance(case, tuple) else (case,) for case in cases]
    return [pytest.param(*row, marks=[pytest.mark.slow] * (place >= number)) for place, row in enumerate(rows)]


def all_equal(tensors):
    first, *others = tensors
    return all(torch.equal(first, other) for other in others)


def started(directory, *overrides):
    """A ``Run`` of 24 steps."""
    config = directory / os.environ["RANK"] / "own.yaml"
    config.parent.mkdir(exist_ok=True)
    config.write_text("training: {steps: 24, batch_size: 8}\nrecording: {report: false}\n")
    return disttrain.Run.from_config(config, overrides)


@contextmanager
def logged():
    """Yields the list of disttrain's messages inside this context."""
    said, handler = [], logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("disttrain").addHandler(handler)
    try:
        yield said
    finally:
        logging.getLogger("disttrain").removeHandler(handler)
