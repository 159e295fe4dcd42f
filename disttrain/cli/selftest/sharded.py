"""The check of FSDP. It shards as Lightning and many scripts do: in a process group of its own, which is bound to the GPU."""

from datetime import timedelta

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.cli.selftest.problem import WIDTH, Mismatch, held_out_loss, loss_of, same_loss, samples
from disttrain.config.precision import Precision, fastest_on
from disttrain.integrations.attach import attach
from disttrain.routes.fsdp2.building import shard
from disttrain.worlds.process.sharding import bound_mesh
from disttrain.worlds.world import CPU

BLOCKS, STEPS = 12, 8
MOST_KEPT_BYTES = 1.0
"""The most bytes per parameter that a forward pass over one sample may keep. A copy of the model in bfloat16 would be 2."""
TIMEOUT = timedelta(seconds=120)


class _Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 32 * WIDTH), nn.Tanh(), nn.Linear(32 * WIDTH, WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.layers(x) / BLOCKS


class _Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(_Block() for _ in range(BLOCKS))

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = block(x)
        return x


def _train(model: nn.Module, optimizer: Optimizer, precision: Precision, device: torch.device) -> None:
    for step in range(STEPS):
        with precision.autocast(device.type):
            loss = loss_of(model, samples(step))
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()


def _check_memory(model: nn.Module, precision: Precision, device: torch.device) -> None:
    before = torch.cuda.memory_allocated(device)
    with precision.autocast(device.type):
        loss = loss_of(model, samples(0, 1))
        kept = (torch.cuda.memory_allocated(device) - before) / sum(each.numel() for each in model.parameters())
    loss.backward()  # type: ignore[no-untyped-call]
    model.zero_grad()
    if kept > MOST_KEPT_BYTES:
        raise Mismatch(f"a forward pass keeps {kept:.1f} bytes for each parameter, so more GPUs would not divide the model")


def check_sharded(device: torch.device) -> str:
    """Compares FSDP with an unsharded model on the CPU. All processes take the same samples, so the results should agree."""
    precision = fastest_on(device, may_scale=False) if device.type == "cuda" else Precision("bf16")
    mesh = bound_mesh(device, TIMEOUT)
    model, whole = _Network(), _Network()
    shard(model, mesh, uses_all_parameters=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    exchange = attach(model, optimizer, "ddp")
    _train(model, optimizer, precision, device)
    if device.type == "cuda":
        _check_memory(model, precision, device)
    exchange.finish()
    _train(whole, torch.optim.AdamW(whole.parameters(), lr=3e-3), Precision("fp32"), CPU)
    processes = f"{mesh.size()} process{'es' * (mesh.size() > 1)}"
    return f"{processes} in {precision.name}: {same_loss(held_out_loss(model), held_out_loss(whole), tolerance=0.03)}"
