"""The checks of a cluster's paths, on the GPUs of one machine: host groups, the delay, and a hybrid mesh.

The workers form two imitated hosts, between which nccl uses TCP. Each check compares a small model's loss with the CPU's, and
times the steps of a larger model. With two workers in place of four, it does what it can, and says what it has left out.
"""

import gc
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from disttrain.cli.selftest.problem import STEPS, connect, held_out_loss, make_step, network, same_loss
from disttrain.driver.attachment import attach as attach_strategy
from disttrain.integrations.attach import attach
from disttrain.routes.fsdp2.building import shard
from disttrain.strategies import strategies
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.sharding import hybrid_mesh
from disttrain.worlds.world import CPU

WORKERS, FEWEST_WORKERS = 4, 2
LAYERS, WIDTH, ROWS = 8, {"cuda": 2048, "cpu": 64}, {"cuda": 16384, "cpu": 64}
"""The timed model. On a GPU, its step computes for longer than the host needs to launch the coding."""
WARM_UP_STEPS, TIMED_STEPS = 4, 8
DELAY: dict[str, Any] = {"delay": 1, "delay_after": 2}


class Begun(NamedTuple):
    """A training that is ready for its first step."""

    model: nn.Module
    optimizer: Optimizer
    finish: Callable[[], nn.Module]


Begin = Callable[[nn.Module], Begun]


def _imitate_hosts(host_size: int, device: torch.device) -> None:
    """Connects the workers. nccl takes those with different ``NCCL_HOSTID`` for different machines (``src/misc/utils.cc``)."""
    os.environ["NCCL_HOSTID"] = f"imitated-{RankInfo.from_environment().rank // host_size}"
    os.environ["NCCL_NET"] = "Socket"
    connect("nccl" if device.type == "cuda" else "gloo")


def _whole(name: str, module: nn.Module, **settings: Any) -> Begun:
    world = TorchWorld(device=next(module.parameters()).device)
    attached = attach_strategy(module, strategies[name].model_validate(settings).build(), world)
    optimizer = torch.optim.AdamW(module.parameters(), lr=3e-3)
    attached.register_optimizer(optimizer)
    return Begun(attached.model, optimizer, attached.finish)


def _sharded(mesh: Any, name: str | None, module: nn.Module, **settings: Any) -> Begun:
    """Without the ``name`` of a strategy, torch averages by itself."""
    shard(module, mesh, uses_all_parameters=True)
    optimizer = torch.optim.AdamW(module.parameters(), lr=3e-3)
    if name is None:
        return Begun(module, optimizer, lambda: module)
    return Begun(module, optimizer, attach(module, optimizer, name, pace="equal", **settings).finish)


def _loss(begin: Begin, device: torch.device) -> float:
    model, optimizer, finish = begin(network(device))
    info = RankInfo.from_environment()
    for step in range(STEPS):
        make_step(model, optimizer, info.world_size * step + info.rank)
    return held_out_loss(finish())


class _TimedNetwork(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(LAYERS))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = layer(x).tanh()
        return x


def _step_time(begin: Begin, device: torch.device) -> str:
    """Returns the mean time of a step. Reading the loss waits for the GPU, so only the first and the last step do that."""
    gc.collect()  # the last training's hooks keep its tensors alive
    model, optimizer, finish = begin(_TimedNetwork(WIDTH[device.type]).to(device))
    inputs = torch.randn(ROWS[device.type], WIDTH[device.type], device=device)
    times = []
    for steps in (WARM_UP_STEPS, TIMED_STEPS):
        for _ in range(steps):
            loss = (model(inputs) - inputs).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        loss.item()
        times.append(time.perf_counter())
    finish()
    return f"{1000 * (times[1] - times[0]) / TIMED_STEPS:,.0f} ms"


def _report(host_size: int, losses: str, times: str, left_out: str) -> str:
    hosts = RankInfo.from_environment().world_size // host_size
    line = f"{hosts} x {host_size} workers: {losses}; a step takes {times}"
    return line if hosts * host_size == WORKERS else f"{line}; without {WORKERS} GPUs, {left_out} is left out"


def check_groups(device: torch.device) -> str:
    _imitate_hosts(2, device)
    begin = partial(_whole, "econtrol", group_size=2)
    losses = same_loss(_loss(begin, device), _loss(begin, CPU))
    times = f"{_step_time(begin, device)} under econtrol, and {_step_time(partial(_whole, 'ddp'), device)} under ddp"
    return _report(2, losses, times, "the exchange between groups")


def check_delay(device: torch.device) -> str:
    host_size = RankInfo.from_environment().world_size // 2
    _imitate_hosts(host_size, device)
    prompt = partial(_whole, "econtrol", group_size=host_size)
    delayed = partial(prompt, **DELAY)
    losses = same_loss(_loss(delayed, device), _loss(delayed, CPU))
    with_it, without, alone = (_step_time(begin, device) for begin in (delayed, prompt, partial(_whole, "local")))
    times = f"{with_it} with the delay, {without} without it, and {alone} without any exchange"
    return _report(host_size, losses, times, "the delay in groups")


def check_hybrid(device: torch.device) -> str:
    """Compares with groups of whole models on the CPU, which average the same gradients in the same two stages."""
    host_size = RankInfo.from_environment().world_size // 2
    _imitate_hosts(host_size, device)
    on_the_mesh = partial(_sharded, hybrid_mesh(device, host_size))
    prompt = partial(on_the_mesh, "econtrol")
    losses = same_loss(_loss(prompt, device), _loss(partial(_whole, "econtrol", group_size=host_size), CPU))
    ours, delayed, torchs = (
        _step_time(begin, device) for begin in (prompt, partial(prompt, **DELAY), partial(on_the_mesh, None))
    )
    times = f"{ours} under econtrol, {delayed} with the delay, and {torchs} under torch alone"
    return _report(host_size, losses, times, "sharding inside a host")
