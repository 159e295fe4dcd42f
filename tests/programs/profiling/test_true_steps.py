"""Every step of a trial is a true training step, and the limit is timed nevertheless."""

import json
import re
from pathlib import Path

import pytest

from tests.driver.loops import slow_after
from tests.launch.launchers import finished
from tests.programs.profiling.folders import PROFILE

PROGRAM = """
import multiprocessing, os, socket, sys, time
import torch, torch._dynamo, torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer

words = set(sys.argv[1:])
size = 4 if "hybrid" in words else 2
whole = lambda x: x.full_tensor() if hasattr(x, "full_tensor") else x
flat = lambda tensors: torch.cat([whole(each).detach().flatten() for each in tensors])
batch = lambda step, rank: torch.randn(16, 128, generator=torch.Generator().manual_seed(size * step + rank)) * (1 + rank)

class Network(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second, self.rare = nn.Linear(128, 128), nn.Linear(128, 128), nn.Linear(128, 128)
        self.register_buffer("scale", torch.ones(()))

    def forward(self, x, rank):
        if "chunked" in words:
            return self.first(x)
        y = self.second(self.first(x).tanh())
        return (self.scale * (y if "unused" in words and rank else self.rare(y)) - x).square().mean()

def slowly(collective):
    def call(*args, **kwargs):
        time.sleep(0.15)
        return collective(*args, **kwargs)
    return call

def check(step, model, reference):
    # One process computes the gradient of all workers' batches. The weights are the first worker's.
    weights = flat(model.parameters())
    first = weights.clone()
    dist.broadcast(first, 0)
    nn.utils.vector_to_parameters(first, reference.parameters())
    reference.zero_grad()
    sum(reference(batch(step, rank), rank) for rank in range(size)).div(size).backward()
    right = flat(each.grad for each in reference.parameters())
    error = (flat(each.grad for each in model.parameters()) - right).norm() / right.norm()
    os.write(1, f"step {step}: apart {(weights - first).abs().max():.9f}, error {error:.9f}\\n".encode())

def work(rank, port):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    dist.init_process_group("gloo")
    model, reference = Network(), Network()
    if "ddp" in words:
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.05, find_unused_parameters="unused" in words)
    else:
        shape, names = ((2, 2), ("replicas", "shards")) if "hybrid" in words else ((2,), ("shards",))
        mesh = dist.device_mesh.init_device_mesh("cpu", shape, mesh_dim_names=names)
        for each in [model.first, *[model.second] * ("chunked" in words), model]:
            fully_shard(each, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if "zero" in words:
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    for name in dir(dist) if "slow" in words else []:
        if name.startswith(("all_reduce", "all_gather_", "reduce_scatter_")):
            setattr(dist, name, slowly(getattr(dist, name)))
    for step in range(1000):
        for _ in range(2 if "twice" in words else 1):
            output = model(batch(step, rank), rank)
            if "chunked" in words:  # the head has a backward pass of its own
                hidden = output.detach().requires_grad_()
                model.second(hidden).square().mean().backward()
                output.backward(hidden.grad)
            else:
                output.backward()
        if not words & {"slow", "chunked"}:
            check(step, model, reference)
        optimizer.step(), optimizer.zero_grad()

with socket.create_server(("127.0.0.1", 0)) as probe:
    port = probe.getsockname()[1]
workers = [multiprocessing.get_context("fork").Process(target=work, args=(rank, port)) for rank in range(size)]
[each.start() for each in workers], [each.join() for each in workers]
"""
FIRST_STEPS = 3
LARGEST_ERRORS = {"own": 1e-5, "none": 1e-5, "4 bits": 0.25, "16 bits": 0.01, "2 bits": 0.9}
"""For each exchange, in the order of their turns. A worker's own gradient would be off by more."""


def profiled(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(PROGRAM)
    code, output, errors = finished([*PROFILE, "--json", "train.py", *words.split()])
    assert code == 0, errors
    return json.loads(output), errors


@pytest.mark.parametrize("words", slow_after(2, ["ddp unused zero", "sharded", "hybrid", "ddp"]))
def test_workers_keep_equal_weights_and_get_the_mean_gradient(tmp_path, monkeypatch, words):
    findings, errors = profiled(tmp_path, monkeypatch, words)
    turns = [name for name in LARGEST_ERRORS if name in findings["exchanges"]]
    assert len(turns) == (2 if words == "sharded" else 5)
    steps = re.findall(r"step (\d+): apart (\S+), error (\S+)", errors)
    assert {int(step) for step, _, _ in steps} == set(range(FIRST_STEPS + 60))
    for step, apart, error in steps:
        exchange = turns[max(0, int(step) - FIRST_STEPS) // 4 % len(turns)]
        assert float(apart) == 0, step
        assert float(error) < LARGEST_ERRORS[exchange], (step, exchange)
        assert exchange in ("own", "none") or float(error) > 1e-5, (step, exchange)
    assert findings["sending_optimizers"] == (["ZeroRedundancyOptimizer"] if "zero" in words else [])


@pytest.mark.parametrize(("words", "exchanges"), [("sharded chunked", 1), ("sharded chunked twice", 2)])
def test_passes_that_reduce_different_blocks_are_one_exchange(tmp_path, monkeypatch, words, exchanges):
    findings, _ = profiled(tmp_path, monkeypatch, words)
    assert findings["setting"]["passes_in_a_step"] == exchanges


@pytest.mark.timed
@pytest.mark.slow
@pytest.mark.parametrize(("layout", "collectives"), [("ddp", 2), ("sharded", 5), ("hybrid", 7)])
def test_the_limit_leaves_out_every_collective_of_the_exchange(tmp_path, monkeypatch, layout, collectives):
    """Each of them sleeps for 150 ms, which the link cannot explain."""
    findings, _ = profiled(tmp_path, monkeypatch, f"{layout} slow")
    assert findings["exchanges"]["none"]["step_seconds"] < 0.15
    assert findings["step"]["network"] > 0.135 * collectives
    assert findings["cause"] == "unclear"
    assert "beyond the link" in findings["contradictions"]
