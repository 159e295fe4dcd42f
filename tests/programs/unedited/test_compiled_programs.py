"""A program that uses torch.compile in any form trains as it does without compiling, or is refused with a cure."""

import os
from contextlib import nullcontext
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.worlds.process.sharding import hybrid_mesh
from tests.newer_torch import needs_torch
from tests.programs.unedited.attached import under_attach

WHOLE = {"backend": "eager", "fullgraph": True}
FORMS = ["blocks in place", "blocks", "module in place", "module", "around", "in place", "optimizer", "step", "loss"]
DOORS = {"command": None, "attach": {"strategy": "quantized"}, "delay": {"strategy": "quantized", "delay": 1}}
DOORS["rounds"] = {"strategy": "local_sgd", "period": 2, "warmup_steps": 0}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(32, 32)

    def forward(self, x):
        return x + self.linear(x).tanh()


class Network(nn.Module):
    def __init__(self, blocks):
        super().__init__()
        self.blocks = nn.ModuleList(blocks)
        self.head = nn.Linear(32, 4)

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def built(layout, form):
    torch.manual_seed(0)
    blocks = [Block(), Block()]
    if form == "blocks in place":
        for block in blocks:
            block.compile(**WHOLE)
    elif form == "blocks":
        blocks = [torch.compile(block, **WHOLE) for block in blocks]
    module = Network(blocks)
    options = WHOLE if layout == "ddp" else {"backend": "eager"}  # FSDP's own hooks break a graph
    if form == "module in place":
        module.compile(**options)
    if layout == "ddp":
        return DistributedDataParallel(torch.compile(module, **options) if form == "module" else module)
    mesh = hybrid_mesh(torch.device("cpu"), 1) if layout == "hybrid" else None
    for each in (*blocks, module):
        fsdp.fully_shard(each, mesh=mesh)
    return torch.compile(module, **options) if form == "module" else module


def mean_square(outputs):
    count = outputs.new_full((), len(outputs))
    dist.all_reduce(count)
    return outputs.square().sum() / count


def trained(layout, door, form):
    """Returns this process's weights."""
    torch._dynamo.reset()
    model = built(layout, form)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    exchange = DOORS.get(door) and disttrain.attach(model, optimizer, **DOORS[door])
    if form == "in place":
        model.compile(backend="eager")
    call = torch.compile(model, backend="eager") if form == "around" else model
    loss_of = torch.compile(mean_square, **WHOLE) if form == "loss" else mean_square
    update = torch.compile(optimizer.step, backend="eager") if form == "optimizer" else optimizer.step

    def step(inputs):
        loss_of(call(inputs)).backward()
        update()
        optimizer.zero_grad()

    if form == "step":
        step = torch.compile(step, backend="eager")
    for number in range(4):
        step(torch.randn(8, 32, generator=torch.Generator().manual_seed(2 * number + dist.get_rank())))
    if exchange:
        exchange.finish()
    return torch.cat([shard_of(each).detach().flatten() for each in model.parameters()])


def through(door):
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    dist.init_process_group("gloo")
    return under_attach() if door == "command" else nullcontext()


def by_form(layout, door, forms):
    with through(door):
        return {form: trained(layout, door, form) for form in [None, *forms]}


def compare(ends):
    for by_form in ends:
        uncompiled = by_form.pop(None)
        torch.testing.assert_close(by_form, dict.fromkeys(by_form, uncompiled), rtol=0, atol=1e-6)


@pytest.mark.new_processes
@pytest.mark.parametrize("layout", [pytest.param("full", marks=needs_torch("2.13", "a compiled step around FSDP2")), "hybrid"])
def test_blocks_that_are_compiled_in_place_and_a_compiled_step_train_as_without_compiling(launched, layout):
    compare(launched(2, by_form, layout, "command", ["blocks in place", "step"]))


@pytest.mark.slow
@pytest.mark.new_processes
@pytest.mark.parametrize(
    ("layout", "door"), [("full", "command"), ("full", "attach"), *product(["ddp", "hybrid"], DOORS)], ids=str
)
def test_every_form_trains_as_without_compiling(launched, layout, door):
    compare(launched(2, by_form, layout, door, FORMS))


def refusal(layout, door, setting):
    with through(door), torch._dynamo.config.patch(setting), pytest.raises(UserError) as error:
        trained(layout, door, None)
    return str(error.value)


@pytest.mark.new_processes
@pytest.mark.parametrize("door", ["command", "attach"])
@pytest.mark.parametrize(
    ("layout", "setting", "cure"),
    [
        ("ddp", {"optimize_ddp": "python_reducer"}, "optimize_ddp to True"),
        ("full", {"compiled_autograd": True}, "compiled_autograd to False"),
        ("hybrid", {"compiled_autograd": True}, "compiled_autograd to False"),
    ],
)
def test_what_passes_the_hooks_by_is_refused_with_a_cure(launched, door, layout, setting, cure):
    assert all(f"set torch._dynamo.config.{cure}" in message for message in launched(2, refusal, layout, door, setting))
