"""Buffers that training changes are broadcast where torch's DDP does that."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.routes.ddp.buffer_broadcast import BufferWatch
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import DDPConfig
from disttrain.worlds import StackedWorld
from tests.driver.loops import SETTINGS, adamw, all_equal, batch, flat, logged, loss, results_of, small_model, started, train

results = results_of(2)


class Centred(nn.Module):
    """Subtracts a running mean of its inputs, which it begins to update in the pass ``first``."""

    def __init__(self, how="in place", first=0):
        super().__init__()
        self.body, self.how, self.first, self.passes = small_model(), how, first, 0
        self.register_buffer("centre", torch.zeros(8), persistent=how != "not saved")
        self.register_buffer("constant", torch.ones(100_000), persistent=how != "not saved")

    def forward(self, x):
        if self.training and self.passes >= self.first:
            if self.how == "assigned":
                self.centre = self.centre.lerp(x.mean(0), 0.5)
            else:
                self.centre.data.lerp_(x.mean(0), 0.5)
        self.passes += 1
        return self.body(x - self.centre)


def trained(name, how, first=0, more_steps=0, broadcast_buffers=True):
    model = DistributedDataParallel(Centred(how, first))
    model.broadcast_buffers = broadcast_buffers
    optimizer = adamw(model.parameters())
    with logged() as said:
        exchange = name and disttrain.attach(model, optimizer, name, **SETTINGS[name])
        with model.join(enable=bool(more_steps)) if more_steps else torch.enable_grad():
            train(model, optimizer, range(9 + more_steps * dist.get_rank()))
        if exchange:
            exchange.finish()
    of_torch = exchange and exchange.summary().get("program", {}).get("bytes", 0)  # join() ends by sending the whole model
    return flat(model), exchange and exchange.traffic.wire_bytes - of_torch, [line for line in said if "buffer" in line]


@pytest.mark.parametrize(
    "case", [("in place",), ("assigned", 5), ("not saved",), ("in place", 0, 3), ("in place", 0, 0, False)], ids=str
)
def test_under_ddp_the_weights_are_those_of_torchs_ddp_and_no_constant_is_sent(results, case):
    ours, theirs = results(trained, "ddp", *case), results(trained, None, *case)
    assert all_equal(weights for weights, *_ in ours + theirs)
    assert all(num_bytes < 20_000 and not said for _, num_bytes, said in ours)


def test_the_broadcast_matters_here(results):
    assert not torch.equal(results(trained, "ddp", "in place")[0][0], results(trained, "ddp", "in place", 0, 0, False)[0][0])


def with_two_views(name, is_compiled=False):
    """Each step has two forward passes before its backward pass."""
    model = DistributedDataParallel(Centred())
    optimizer = adamw(model.parameters())
    exchange = name and disttrain.attach(model, optimizer, name)
    called = torch.compile(model, backend="eager") if is_compiled else model
    train(called, optimizer, range(4), lambda model, step: loss(model, step) + loss(model, step + 100))
    return flat(exchange.finish() if exchange else model)


@pytest.mark.parametrize("is_compiled", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_each_of_several_forward_passes_begins_with_a_broadcast(results, is_compiled):
    assert all_equal(results(with_two_views, "ddp", is_compiled) + results(with_two_views, None))


def with_a_norm_that_is_frozen(name):
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.BatchNorm1d(8), small_model()))
    optimizer = adamw(model.parameters())
    with logged() as said:
        exchange = name and disttrain.attach(model, optimizer, name)
        train(model, optimizer, range(3))
        assert not any("buffer" in line for line in said)
        model.module[0].eval()
        train(model, optimizer, range(3, 9))
    return flat(exchange.finish() if exchange else model), [line for line in said if "buffer" in line]


def test_running_statistics_count_once_their_norm_is_frozen(results):
    assert all_equal(weights for name in (None, "ddp") for weights, _ in results(with_a_norm_that_is_frozen, name))


def evaluated_by_one_worker():
    model = DistributedDataParallel(Centred())
    optimizer = adamw(model.parameters())
    exchange = disttrain.attach(model, optimizer)
    for step in range(9):
        train(model.train(), optimizer, [step])
        if dist.get_rank() == 0:
            with torch.no_grad():
                model.eval()(batch(0)[0])
    return flat(exchange.finish())


def test_a_single_worker_may_evaluate(results):
    assert all_equal([*results(evaluated_by_one_worker), results(trained, None, "in place")[0][0]])


def in_a_run(directory):
    run, module = (
        started(directory, "schedule.name=constant", "training.clip_norm=null", f"run.directory={directory}/run"),
        Centred(),
    )
    model, optimizer = run.prepare(module, adamw(module.parameters()))
    for step in range(9):
        train(model, optimizer, [step])
        run.record(loss=1.0)
    return flat(run.finish())


def simulated():
    replicas = Replicas(Centred(), 2)
    engine = Engine(replicas, DDPConfig().build(), StackedWorld(2), lambda module: adamw(module.parameters()))
    for step in range(9):
        engine.share_buffers()
        replicas.g.zero_()
        for rank in range(2):
            inputs, targets = batch(step, rank)
            nn.functional.mse_loss(replicas.module(rank)(inputs), targets).backward()
        engine.step(replicas.g)
    return flat(replicas.module(1))


def test_a_run_and_a_simulation_broadcast_too(results, launched, tmp_path):
    assert all_equal([results(trained, None, "in place")[0][0], simulated(), *launched(2, in_a_run, tmp_path)])


def test_a_buffer_with_nan_has_changed_only_if_its_values_have():
    buffers = {name: torch.tensor([1.0, torch.nan]) for name in ("constant", "filled", "spoiled")}
    watch = BufferWatch(lambda: buffers)
    assert not watch.find_changes()
    buffers["filled"][1] = 2.0
    buffers["spoiled"][0] = torch.nan
    watch.find_changes()
    assert watch.changed == {"filled", "spoiled"}
