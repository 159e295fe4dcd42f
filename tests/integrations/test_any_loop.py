"""``disttrain.attach`` in a bare loop around torch's own DDP: nothing of the user's is replaced."""

import copy
import io
import pickle
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from tests.integrations.ddp_loop import begun, small_model
from tests.integrations.hosts import said
from tests.sockets import bytes_sent, bytes_sent_at_the_end

STEPS = 8


def loss(model, step):
    generator = torch.Generator().manual_seed(1000 * step + (dist.get_rank() if dist.is_initialized() else 0))
    inputs, targets = torch.randn(5, 6, generator=generator), torch.randn(5, 3, generator=generator)
    return (model(inputs) - targets).square().mean()


def train(model, optimizer, steps=range(STEPS)):
    for step in steps:
        loss(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def flat(module):
    return torch.cat([p.detach().flatten() for p in module.parameters()])


CASES = {
    "ddp": {},
    "ddp_cast": {},
    "compressed": {"compressor": {"name": "int8"}, "feedback": {"name": "ef21"}},
    "co2": {"period": 3},
    "dpsgd": {},
}


def trained(world):
    """By strategy: the weights on this worker, and the bytes that it sent."""
    plain = DistributedDataParallel(small_model())
    train(plain, torch.optim.AdamW(plain.parameters(), 1e-2))
    found = {"torch": (flat(plain), 1)}
    for name, settings in CASES.items():
        model, optimizer, exchange = begun(name, **settings)
        train(model, optimizer)
        traffic = exchange.attached.strategy.world.traffic
        assert exchange.finish() is model.module
        before = flat(model)
        train(model, optimizer, range(1))  # a plain loop again: nobody waits for the others
        assert not torch.equal(before, flat(model))
        found[name] = before, traffic.payload_bytes
    return found


def test_every_worker_holds_the_result_and_ddp_is_torchs(workers):
    one, other = workers(2, trained)
    for name, (weights, payload_bytes) in one.items():
        assert torch.equal(weights, other[name][0]), name
        assert payload_bytes > 0, name
    assert torch.equal(one["ddp"][0], one["torch"][0])
    assert one["co2"][1] < one["ddp_cast"][1] < one["ddp"][1]


def resumed(world):
    """Which strategies do not end bitwise as without a stop."""
    unequal = []
    for name, settings in CASES.items():
        model, optimizer, exchange = begun(name, **settings)
        train(model, optimizer, range(4))
        file = io.BytesIO()
        torch.save([model.state_dict(), optimizer.state_dict(), exchange.state_dict()], file)
        train(model, optimizer, range(4, STEPS))
        exchange.finish()
        file.seek(0)
        again, others, attached = begun(name, **settings)
        for each, state in zip((again, others, attached), torch.load(file), strict=True):  # weights_only is the default
            each.load_state_dict(state)
        train(again, others, range(4, STEPS))
        attached.finish()
        if not torch.equal(flat(model), flat(again)):
            unequal.append(name)
    return unequal


def test_a_loop_resumes_bitwise_from_its_own_checkpoint_and_the_workers_state(workers):
    assert workers(2, resumed) == [[], []]


def copies(world):
    """What a user does with a model and an optimizer."""
    model, optimizer, exchange = begun("ddp")
    averaged = torch.optim.swa_utils.AveragedModel(model.module)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.1)
    others = [copy.deepcopy((model, optimizer)), pickle.loads(pickle.dumps((model, optimizer)))]
    train(model, optimizer, range(1))
    scheduler.step()
    averaged.update_parameters(model.module)
    for other, others_optimizer in others:
        train(other, others_optimizer, range(1))
        assert torch.equal(flat(other), flat(model))
    exported = exchange.exported()
    with exported:
        assert torch.equal(flat(averaged.module), flat(model))
    return exchange.attached.counts.steps, optimizer.param_groups[0]["lr"]


def test_model_and_optimizer_can_be_copied_pickled_averaged_and_scheduled(workers):
    assert workers(2, copies) == [(1, pytest.approx(1e-3))] * 2


def closures(world):
    model, optimizer, exchange = begun("co2", period=2)

    def closure(step):
        optimizer.zero_grad()
        value = loss(model, step)
        value.backward()
        return value

    returned = [float(optimizer.step(lambda step=step: closure(step))) for step in range(4)]
    weights = flat(exchange.finish())
    model, optimizer, exchange = begun("co2", period=2)
    train(model, optimizer, range(4))
    return len(set(returned)), torch.equal(weights, flat(exchange.finish()))


def test_a_step_may_have_a_closure(workers):
    assert workers(2, closures) == [(4, True)] * 2


def statistics(world):
    """Running statistics after a run in which every worker saw other numbers, by the setting ``buffers``."""
    found = {}
    for buffers in ("local", "average"):
        model = DistributedDataParallel(nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 1)))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        exchange = disttrain.attach(model, optimizer, "co2", period=2, buffers=buffers)
        for _ in range(4):
            model(torch.randn(8, 1) + world.rank).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        found[buffers] = float(exchange.finish()[0].running_mean)
    return found


def test_every_worker_ends_with_the_same_running_statistics(workers):
    one, other = workers(2, statistics)
    assert one == other
    assert one["average"] != one["local"]


def first_broadcasts(world):
    """By DDP's init_sync: the weights, the bytes until attach() has returned, what was said, and the lanes' timeout."""
    found = {}
    for init_sync in (False, True):
        group = dist.new_group(timeout=timedelta(seconds=47))
        module = small_model()
        module.frozen = nn.Parameter(torch.ones(500_000), requires_grad=False)
        nn.init.constant_(module[0].bias, world.rank)
        received, before = said(), bytes_sent()
        model = DistributedDataParallel(module, process_group=group, init_sync=init_sync)
        optimizer = torch.optim.SGD(model.parameters())
        exchange = disttrain.attach(model, optimizer, "thin_link")
        timeout = exchange.attached.strategy.lane.group._get_backend(torch.device("cpu")).options._timeout
        weights = flat(module)
        train(model, optimizer)
        exchange.finish()
        found[init_sync] = weights, bytes_sent_at_the_end() - before, received(), timeout
    return found


def test_a_loop_is_told_what_ddps_first_broadcast_costs_and_needs_none(workers):
    one, other = workers(2, first_broadcasts)
    (weights, spared, words, timeout), (_, sent, advice, _) = one[False], one[True]
    assert torch.equal(weights, other[False][0])
    assert spared < 50_000 < 2_000_000 < sent
    assert "init_sync" not in words
    assert "the whole model, 2.0 MB" in advice
    assert "init_sync=False" in advice
    assert "sent per worker" in words, "closing lines"
    assert timeout == timedelta(seconds=47)


def test_one_process_simply_trains(capsys):
    model, expected = small_model(), small_model()
    train(expected, torch.optim.AdamW(expected.parameters(), 1e-2))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    exchange = disttrain.attach(model, optimizer, "co2", period=4)
    train(model, optimizer)
    assert exchange.finish() is model
    assert torch.equal(flat(model), flat(expected))
    assert "one process" in capsys.readouterr().err
