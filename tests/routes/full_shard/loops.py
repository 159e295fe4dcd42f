"""A small model that FSDP2 shards over all hosts, and a loop with the habits that real ones have."""

import os
import socket
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, OffloadPolicy, fully_shard
from torch.distributed.tensor import Shard
from torch.utils.checkpoint import checkpoint

import disttrain
from disttrain.compression.messages import shards as messages
from disttrain.core.dtensors import reshard, shard_of
from disttrain.integrations.choice import chosen
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.fsdp2.inner import default_all_gather, fsdp_groups_of
from disttrain.routes.full_shard.all_gather import gathered_weights_of
from disttrain.routes.shard_exchange import hosts
from tests.device import DEVICE
from tests.integrations.fixed_sites import weights_of
from tests.optim.sharded_modules import mesh_of

EXACT = {"strategy": "compressed", "compressor": {"name": "identity"}, "feedback": {"name": "none"}}
QUANTIZED = {"strategy": "quantized"}
INPUTS = 40


def on_hosts_of(size):
    os.environ |= {"LOCAL_RANK": str(dist.get_rank() % size), "LOCAL_WORLD_SIZE": str(size)}


@contextmanager
def on_hosts(names, **variables):
    """Context in which each rank's host has its letter of ``names``, and the launcher has set only these ``variables``."""
    kept = {name: value for name, value in os.environ.items() if name != "LOCAL_WORLD_SIZE"}
    name = names[dist.get_rank()]
    with patch.dict(os.environ, kept | variables, clear=True), patch.object(socket, "gethostname", lambda: name):
        yield


@contextmanager
def small_messages():
    """Lets a small block have several messages, pieces and batches of hosts."""
    with (
        patch.object(messages, "MOST_ENTRIES", 2**11),
        patch.object(hosts, "PIECE_BYTES", 2**13),
        patch.object(hosts, "STAGED_BYTES", 2**14),
    ):
        yield


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.experts = nn.ModuleList(nn.Linear(width, width) for _ in range(2))

    def forward(self, x, experts):
        return x + sum(self.experts[number](self.norm(x)).tanh() for number in experts)


class Model(nn.Module):
    """Its first and last layers belong to the root. The last has fewer rows than there are processes."""

    def __init__(self, width):
        super().__init__()
        self.first = nn.Linear(INPUTS, width)
        self.blocks = nn.ModuleList(Block(width) for _ in range(3))
        self.last = nn.Linear(width, 1)

    def forward(self, x, experts=(0, 1), depth=3, recomputes=None):
        x = self.first(x)
        for block in self.blocks[:depth]:
            x = block(x, experts) if recomputes is None else checkpoint(block, x, experts, use_reentrant=recomputes)
        return self.last(x).clone()


class Habits(NamedTuple):
    width: int = 48
    """48 divides among 2, 3 and 4 processes, and 49 among none."""
    mesh: str = "flat"
    accumulates: str = ""
    unused: str = ""
    frozen: str = ""
    writes: str = ""
    evaluates: str = ""
    reshards: bool | int = True
    recomputes: bool | None = None
    divide_factor: float | None = None
    dtypes: tuple = (None, None)
    offloads: bool = False
    sets_to_none: bool = True


def sharded(habits, seed=0):
    torch.manual_seed(seed)
    model = Model(habits.width)
    if habits.frozen:
        model.blocks[0].requires_grad_(False)
        model.blocks[1].experts[0].requires_grad_(False)
    if habits.frozen == "in 16 bits":  # FSDP then gathers this block as bytes
        model.blocks[1].register_parameter("table", nn.Parameter(torch.randn(7, 3).bfloat16(), requires_grad=False))
    size = dist.get_world_size()
    mesh = mesh_of(1, size) if habits.mesh == "one row" else mesh_of(size)
    options = {
        "mesh": mesh,
        "mp_policy": MixedPrecisionPolicy(*habits.dtypes),
        "offload_policy": CPUOffloadPolicy(pin_memory=False) if habits.offloads else OffloadPolicy(),
    }
    if habits.mesh == "by columns":
        options["shard_placement_fn"] = lambda each: Shard(1) if each.shape[1:] == (48,) else None
    for block in model.blocks:
        fully_shard(block, reshard_after_forward=habits.reshards, **options)
    fully_shard(model, **options)
    for block in [*model.blocks, model] if habits.divide_factor else ():
        block.set_gradient_divide_factor(habits.divide_factor)
        block.set_force_sum_reduction_for_comms(True)
    return model


class Checking(partial):
    __module__ = "disttrain.tests"  # a program's own collective would be refused

    def allocate(self, size, **options):
        return torch.empty(*size, **options)


class Loop:
    """Trains through a ``door``: "command" or "attach". Without ``settings``, torch alone trains."""

    def __init__(self, settings=None, habits=None, door="command", optimizer=None):
        self.habits = habits or Habits()
        self.model = sharded(self.habits)
        self.optimizer = (optimizer or (lambda model: torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)))(self.model)
        self.undo = ExitStack()
        self.seen = []
        self.route = None
        if settings is not None and door == "command":
            others = {key: value for key, value in settings.items() if key != "strategy"}
            self.route = route_for(self.model, RouteSetup(chosen(settings["strategy"], others)))
            self.undo.callback(self.route.close)
        elif settings is not None:
            self.exchange = disttrain.attach(self.model, self.optimizer, **settings)
            self.route = self.exchange.attached.route
            self.undo.callback(self.exchange.finish)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        return self.undo.__exit__(*error)

    def loss(self, seed, **options):
        inputs = torch.randn(8, INPUTS, generator=torch.Generator().manual_seed(100 * seed + dist.get_rank())).to(DEVICE)
        outputs = self.model(inputs, recomputes=self.habits.recomputes if torch.is_grad_enabled() else None, **options)
        return (outputs.float() - inputs[:, :3].sum(1, keepdim=True).sin()).square().mean()

    def backward(self, step):
        habits = self.habits
        switch = {
            "no sync": self.model.set_requires_gradient_sync,
            "no all-reduce": self.model.set_requires_all_reduce,
            "not last": self.model.set_is_last_backward,
        }.get(habits.accumulates, lambda _: None)
        passes = 3 if habits.accumulates else 1
        for number in range(passes):
            switch(number == passes - 1)
            leaves_out = habits.unused and (step + number) % 2
            options = {"an expert": {"experts": (1,)}, "a block": {"depth": 2}}[habits.unused] if leaves_out else {}
            self.loss(passes * step + number, **options).backward()

    def step(self, step):
        self.backward(step)
        self.seen.append(float(nn.utils.clip_grad_norm_(self.model.parameters(), 10.0).full_tensor()))
        self.optimizer.step()
        self.optimizer.zero_grad(self.habits.sets_to_none)
        self.write(step)
        if self.habits.evaluates and step % 2:
            self.seen.append(self.evaluate())

    def train(self, steps, first=0):
        for step in range(first, first + steps):
            self.step(step)
        return self

    def evaluate(self):
        with torch.inference_mode() if self.habits.evaluates == "inference" else torch.no_grad():
            loss = float(self.loss(99))
        reshard(self.model)
        return loss

    @torch.no_grad()
    def write(self, step):
        kind = self.habits.writes
        if kind == "clamp":
            self.model.first.weight.clamp_(-0.1, 0.1)
        elif kind == "data":
            self.model.blocks[0].experts[0].weight.data.to_local().mul_(0.5)
        elif kind == "one process" and dist.get_rank() == 1:
            shard_of(self.model.blocks[2].experts[1].weight)[0, 0] += 1
        elif kind == "load" and step == 1:
            self.model.load_state_dict(sharded(self.habits, seed=1).state_dict())
        elif kind == "save" and dist.get_rank() == 0:
            self.model.state_dict()

    def weights(self):
        reshard(self.model)
        return weights_of(self.model).float().cpu()

    def copies(self):
        """The rows of this process's part of its host's copy."""
        parts = [each._part for each in gathered_weights_of(self.model)._gathers.values() if each._part is not None]
        return [vector.rows for part in parts for vector in part.vectors]

    def check_every_gather(self):
        """From now on, each all-gather must give bitwise what FSDP's own does. Returns a list that gets an entry for each."""
        checked = []

        def both(ours, output_tensor, input_tensor, group, async_op=False):
            expected = torch.empty_like(output_tensor)
            default_all_gather()(output_tensor=expected, input_tensor=input_tensor.clone(), group=group)
            ours(output_tensor, input_tensor, group, async_op)
            assert torch.equal(output_tensor.view(torch.uint8), expected.view(torch.uint8))
            checked.append(len(expected))

        for group in fsdp_groups_of(self.model):
            checking = Checking(both, group.all_gather)
            self.undo.enter_context(patch.object(group.inner, "_all_gather_comm", checking))
        return checked

    def computes_with(self):
        """The weights that a pass gets, in the order of :meth:`weights`."""
        for part in (self.model, *self.model.blocks):
            part.unshard()
        whole = torch.cat([each.detach().flatten().float() for each in self.model.parameters()])
        reshard(self.model)
        return whole.cpu()
