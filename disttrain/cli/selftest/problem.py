"""The small problem on which the checks train, the comparison of their results, and a temporary hub for them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import start_world

WIDTH, STEPS = 32, 48
LOSS_TOLERANCE = 0.1
"""The relative tolerance for losses.

Separate runs on two devices are compared by their losses if they use sign compression or AdamW. These amplify rounding errors
quickly, so the weights differ.
"""


class Mismatch(Exception):
    """A check has run, and its result is wrong."""


def connect(backend: str = "gloo") -> TorchWorld:
    return start_world(RankInfo.from_environment(), backend, "cuda" if torch.cuda.is_available() else "cpu", None, 120.0)


def network(device: torch.device) -> nn.Module:
    """Returns the same weights on every device, and in every thread."""
    module = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.Tanh(), nn.Linear(4 * WIDTH, WIDTH))
    generator = torch.Generator().manual_seed(0)
    for parameter in module.parameters():
        nn.init.uniform_(parameter, -0.1, 0.1, generator=generator)
    return module.to(device)


def samples(seed: int, number: int = 32) -> Tensor:
    return torch.randn(number, WIDTH, generator=torch.Generator().manual_seed(seed), device="cpu")


def loss_of(model: nn.Module, inputs: Tensor) -> Tensor:
    inputs = inputs.to(next(model.parameters()).device)
    return (model(inputs).float() - inputs.flip(1)).square().mean()


def make_step(model: nn.Module, optimizer: Optimizer, seed: int, scaler: torch.amp.GradScaler | None = None) -> None:
    """Makes one optimizer step on the samples of ``seed``. With a ``scaler``, the forward pass computes in float16."""
    device = next(model.parameters()).device.type
    scaler = scaler or torch.amp.GradScaler(device, enabled=False)
    with torch.autocast(device, torch.float16, enabled=scaler.is_enabled()):
        loss = loss_of(model, samples(seed))
    scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    return float(loss_of(model, samples(2**31, 512)))


def weights_of(model: nn.Module) -> Tensor:
    return torch.cat([each.detach().flatten() for each in model.parameters()]).cpu()


def distance(one: Tensor, other: Tensor) -> float:
    """Returns the largest difference, relative to the largest entry."""
    return float((one - other).abs().max() / other.abs().max())


def same_loss(here: float, on_the_cpu: float, tolerance: float = LOSS_TOLERANCE) -> str:
    """Returns the report's line if the two losses agree. Raises ``Mismatch`` otherwise."""
    line = f"loss {here:.4f}, on the CPU {on_the_cpu:.4f}"
    if not abs(here - on_the_cpu) <= tolerance * on_the_cpu:
        raise Mismatch(line)
    return line


@contextmanager
def line_of_a_run(folder: Path, min_workers: int = 1) -> Iterator[str]:
    """Serves a hub on the loopback, and yields the join line of an empty run on it."""
    hub = OwnHub("127.0.0.1", folder)
    try:
        line = new_line(hub.address)
        with open_store(line) as store:
            store.create("terms", RunTerms(least=min_workers).encode())
        yield line.text()
    finally:
        hub.close()
