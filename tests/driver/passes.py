"""A loop whose steps are lists of passes, for a whole model in DDP, a hybrid shard and a full shard."""

from contextlib import ExitStack, nullcontext
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.dtensors import gathered, shard_of
from disttrain.integrations.choice import chosen
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from tests.optim.sharded_modules import mesh_of
from tests.routes.full_shard.loops import on_hosts_of

WIDTH = 64
EXACT = {"strategy": "compressed", "compressor": {"name": "identity"}, "feedback": {"name": "none"}}
QUANTIZED = {"strategy": "quantized"}


def gradients_of(model):
    return [each.grad for each in model.parameters() if each.grad is not None]


def each_gradient(write):
    return lambda loop: [write(each) for each in loop.model.parameters() if each.grad is not None]


DISCARDS = {
    "the optimizer's None": lambda loop: loop.optimizer.zero_grad(),
    "the optimizer's zeros": lambda loop: loop.optimizer.zero_grad(set_to_none=False),
    "the module's None": lambda loop: loop.model.zero_grad(),
    "the module's zeros": lambda loop: loop.model.zero_grad(set_to_none=False),
    "None": each_gradient(lambda each: setattr(each, "grad", None)),
    "new zeros": each_gradient(lambda each: setattr(each, "grad", torch.zeros_like(each))),
    "zero_": each_gradient(lambda each: each.grad.zero_()),
    "data": each_gradient(lambda each: each.grad.data.zero_()),
    "shard": each_gradient(lambda each: shard_of(each.grad).zero_()),
    "foreach": lambda loop: torch._foreach_zero_(gradients_of(loop.model)),
}
CHANGES = {
    "halves": lambda loop: torch._foreach_mul_(gradients_of(loop.model), 0.5),
    "halves the data": each_gradient(lambda each: each.grad.data.mul_(0.5)),
    "clips": lambda loop: nn.utils.clip_grad_norm_(loop.model.parameters(), 0.01),
}
IN_PARTS = {"None in one layer": lambda loop: loop.module.body.zero_grad()}
IN_ONE_WORKER = {
    "None in one worker": lambda loop: dist.get_rank() == 1 and loop.model.zero_grad(),
    "zeros in one worker": lambda loop: dist.get_rank() == 1 and loop.model.zero_grad(set_to_none=False),
    "doubles in one worker": lambda loop: dist.get_rank() == 0 and torch._foreach_mul_(gradients_of(loop.model), 2.0),
}
WRITES = DISCARDS | CHANGES | IN_PARTS | IN_ONE_WORKER


class Pass(NamedTuple):
    is_marked: bool = False
    """Whether the loop says that another pass follows."""
    then: str | None = None
    """A key of ``WRITES``."""
    factor: float = 1.0
    experts: tuple[int, ...] = (0, 1)
    """The ranks that use the expert."""
    seed: int | None = None


class Model(nn.Module):
    """Its head has fewer rows than there are processes."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.expert, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1)

    def forward(self, x, uses_the_expert):
        x = self.body(x).tanh()
        return self.head(x + self.expert(x) if uses_the_expert else x).clone()


class Loop(ExitStack):
    """Each process is a host. The ``door`` is "attach" or "hook". Without ``settings``, torch alone trains."""

    def __init__(self, layout, settings=None, door="attach", **ddp_options):
        super().__init__()
        on_hosts_of(1)
        self.layout, self.module = layout, Model()
        if layout == "ddp":
            self.model = DistributedDataParallel(self.module, **ddp_options)
        else:
            mesh = mesh_of(dist.get_world_size(), 1) if layout == "hybrid" else mesh_of(dist.get_world_size())
            fully_shard(self.module.head, mesh=mesh)
            self.model = fully_shard(self.module, mesh=mesh)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.seeds = iter(range(10**6))
        if settings is not None:
            self.attach(door, **settings)

    def attach(self, door, strategy, scaler=None, **settings):
        if door == "attach":
            self.exchange = disttrain.attach(self.model, self.optimizer, strategy, scaler=scaler, pace="equal", **settings)
            self.push(self._finish)
        elif self.layout == "ddp":
            self.exchange = disttrain.CommHookState(self.model, strategy, scaler=scaler, **settings)
            self.model.register_comm_hook(self.exchange, disttrain.comm_hook)
        else:
            self.callback(route_for(self.model, RouteSetup(chosen(strategy, settings))).close)

    def _finish(self, error, *_):
        if error is None:
            self.exchange.finish()

    def backward(self, passes):
        for each in passes:
            if self.layout != "ddp":
                self.model.set_requires_all_reduce(not each.is_marked)
            seed = next(self.seeds) if each.seed is None else each.seed
            x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(10 * seed + dist.get_rank()))
            with self.model.no_sync() if each.is_marked and self.layout == "ddp" else nullcontext():
                loss = (self.model(x, dist.get_rank() in each.experts) - x[:, :1]).square().mean()
                (each.factor * loss).backward()
            if each.then:
                WRITES[each.then](self)

    def gradient(self):
        return torch.cat([gathered(torch.zeros_like(p) if p.grad is None else p.grad).flatten() for p in self.model.parameters()])

    def step(self, passes, set_to_none=True):
        """Returns the gradient that the loop has seen before the optimizer's step."""
        self.backward(passes)
        gradient = self.gradient()
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none)
        return gradient


def error_of(found, expected):
    return float((found - expected).norm() / expected.norm())
