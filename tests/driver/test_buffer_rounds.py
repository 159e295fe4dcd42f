"""Under rounds, all workers get the buffers that training has changed, through every door."""

import copy
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.simulation.engine import Engine
from disttrain.simulation.gradients import WorkerGradients
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import strategies
from disttrain.worlds import StackedWorld
from tests.driver.loops import adamw, all_equal, batch, flat, results_of, slow_after, small_model, started, train

results = results_of(2)
results_of_four = results_of(4)
PERIOD = 4


class Queued(nn.Module):
    """Keeps a queue of inputs and their labels, which it fills from the pass ``first`` on, and subtracts the queue's mean."""

    def __init__(self, first=0, assigns=False):
        super().__init__()
        self.body, self.first, self.assigns, self.passes = small_model(), first, assigns, 0
        self.register_buffer("queue", torch.zeros(6, 8))
        self.register_buffer("labels", torch.zeros(6, dtype=torch.int64))
        self.register_buffer("is_ready", torch.tensor(False))
        self.register_buffer("constant", torch.ones(100_000))
        self.register_buffer("cache", torch.zeros(1), persistent=False)

    def forward(self, x):
        if self.passes >= self.first:
            queue, labels = torch.cat([self.queue[1:], x[:1]]), torch.cat([self.labels[1:], x[:1].argmax(1)])
            if self.assigns:
                self.queue, self.labels = queue, labels
            else:
                self.queue.copy_(queue)
                self.labels.copy_(labels)
            self.is_ready.fill_(True)
        self.passes += 1
        return self.body(x - self.queue.mean(0))

    def contents(self):
        return torch.cat([self.queue.flatten(), self.labels, self.is_ready[None]])


def queue_of(rank, steps):
    """The buffers of a worker that is alone."""
    module = Queued()
    for step in range(steps):
        module(batch(step, rank)[0])
    return module.contents()


def trained(name, settings=(("period", PERIOD),), firsts=(0, 0), steps=(9, 9), assigns=False, broadcast_buffers=True):
    rank = dist.get_rank()
    module = Queued(firsts[rank], assigns)
    model = DistributedDataParallel(module)
    model.broadcast_buffers = broadcast_buffers
    optimizer = adamw(model.parameters())
    exchange = disttrain.attach(model, optimizer, name, **dict(settings))
    contents = [None]
    for step in range(steps[rank]):
        train(model, optimizer, [step])
        if assigns:
            module.cache = torch.zeros(2 + step + rank)
        contents.append(module.contents())
    exchange.finish()
    return {"after": contents, "weights": flat(module), "end": module.contents(), "bytes": exchange.traffic.wire_bytes}


@pytest.mark.parametrize(("name", "assigns"), slow_after(2, [("co2", False), ("gossip", True), ("thin_link", False)]))
def test_each_round_gives_all_workers_the_first_ones_queue_and_sends_no_constant(results, name, assigns):
    settings = (("period", PERIOD), *[("fragments", 1)] * (name == "thin_link"))
    for worker in results(trained, name, settings, (0, 0), (9, 9), assigns):
        assert torch.equal(worker["after"][4], queue_of(0, 4))
        assert torch.equal(worker["after"][8], queue_of(0, 8))
        assert worker["bytes"] < 20_000


def test_the_policy_average_takes_the_mean_of_floats_only(results):
    expected = torch.cat([(queue_of(0, 4)[:48] + queue_of(1, 4)[:48]) / 2, queue_of(0, 4)[48:]])
    workers = results(trained, "local_sgd", (("period", PERIOD), ("buffers", "average")))
    assert all_equal([expected, *(worker["after"][4] for worker in workers)])


def test_a_buffer_that_one_worker_begins_to_change_late_reaches_all(results):
    workers = results(trained, "co2", (("period", PERIOD),), (1000, 20), (40, 40))
    assert all_equal([queue_of(1, 40), *(worker["after"][40] for worker in workers)])


def test_a_worker_that_has_ended_gets_the_buffers_of_those_that_go_on(results):
    workers = results(trained, "co2", (("period", PERIOD),), (0, 0), (2, 16))
    assert all_equal([queue_of(1, 16), *(worker["end"] for worker in workers)])


def test_a_delay_merges_them_after_each_step(results):
    workers = results(trained, "ddp_cast", (("delay", 1), ("delay_after", 3)))
    assert all_equal([queue_of(0, 7), *(worker["after"][7] for worker in workers)])


def test_a_ddp_without_the_broadcast_keeps_them_apart(results):
    workers = results(trained, "co2", (("period", PERIOD),), (0, 0), (9, 9), False, False)
    assert torch.equal(workers[1]["after"][8], queue_of(1, 8))


def resumed(saves_in):
    def begun():
        module = Queued()
        optimizer = adamw(module.parameters())
        return module, optimizer, disttrain.attach(module, optimizer, "co2", period=PERIOD)

    module, optimizer, exchange = begun()
    train(module, optimizer, range(saves_in))
    model_state, state = [copy.deepcopy(module.state_dict())], exchange.state_dict()
    dist.broadcast_object_list(model_state)
    exchange.finish()
    module, optimizer, exchange = begun()
    module.load_state_dict(model_state[0])
    exchange.load_state_dict(state)
    train(module, optimizer, range(saves_in, 9))
    return flat(exchange.finish())


@pytest.mark.parametrize("saves_in", [2, 6])
def test_a_run_resumes_bitwise_from_the_first_workers_checkpoint(results, saves_in):
    assert all_equal([results(trained, "co2")[0]["weights"], *results(resumed, saves_in)])


def in_a_run(directory):
    settings = "strategy.name=local_sgd", f"strategy.period={PERIOD}", "schedule.name=constant", "training.clip_norm=null"
    run, module = started(directory, *settings, "training.steps=9", f"run.directory={directory}/run"), Queued()
    model, optimizer = run.prepare(module, adamw(module.parameters()))
    for step in range(9):
        train(model, optimizer, [step])
        run.record(loss=1.0)
    return flat(run.finish())


def simulated(firsts, assigns):
    replicas = Replicas(Queued(assigns=assigns), 2)
    strategy = strategies["local_sgd"](period=PERIOD).build()
    engine = Engine(replicas, strategy, StackedWorld(2), lambda module: adamw(module.parameters()))
    for step in range(9):
        replicas.g.zero_()
        for rank in range(2):
            inputs, targets = batch(step, rank)
            replicas.module(rank).first = firsts[rank]
            nn.functional.mse_loss(replicas.module(rank)(inputs), targets).backward()
            replicas.take_assigned_buffers(rank)
        engine.step(replicas.g)
    return flat(replicas.load(strategy.finish()))


def test_a_run_merges_them_as_attach_does(results, launched, tmp_path):
    assert all_equal([results(trained, "local_sgd")[0]["weights"], *launched(2, in_a_run, tmp_path)])


@pytest.mark.parametrize(("firsts", "assigns"), [((0, 0), False), ((100, 0), True)])
def test_simulated_equals_real(results, firsts, assigns):
    real = results(trained, "local_sgd", (("period", PERIOD),), firsts, (9, 9), assigns)
    assert torch.equal(real[0]["weights"], simulated(firsts, assigns))


def sharded(first_to_change):
    module = Queued(0 if dist.get_rank() >= first_to_change else 1000)
    fully_shard(module, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("hosts", "inside"))["inside"])
    optimizer = adamw(module.parameters())
    exchange = disttrain.attach(module, optimizer, "local_sgd", period=PERIOD)
    train(module, optimizer, range(8))
    contents = module.contents()
    exchange.finish()
    return contents


@pytest.mark.parametrize("first_to_change", slow_after(1, [3, 0]))
def test_all_processes_of_sharded_workers_get_them(results_of_four, first_to_change):
    assert all_equal([queue_of(first_to_change, 8), *results_of_four(sharded, first_to_change)])


@pytest.mark.parametrize("method", ["loop", "vmap"])
def test_a_simulation_keeps_the_buffers_that_a_model_assigns(method):
    replicas = Replicas(Queued(assigns=True), 2)
    gradients = WorkerGradients(replicas, lambda module, x, y: nn.functional.mse_loss(module(x), y), 0, 2, nullcontext)
    batches = [[torch.stack(parts) for parts in zip(batch(step, 0), batch(step, 1), strict=True)] for step in range(3)]
    gradients.method = method
    for inputs, targets in batches:
        gradients(inputs, targets)
    assert torch.equal(replicas.buffers["queue"][1].flatten(), queue_of(1, 3)[:48])
