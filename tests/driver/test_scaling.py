"""Workers with a GradScaler that overflows in steps of their own, or without one, train as if none had one."""

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.cli.selftest.problem import loss_of, network, samples, weights_of
from disttrain.strategies import strategies
from disttrain.worlds.world import CPU

STEPS = 12
OVERFLOWS = ({2, 3}, {7})
"""The steps in which each worker's gradients are infinite."""
QUICK = {
    "ddp": {},
    "compressed": {},
    "thin_link": {"period": 3},
    "diloco": {"period": 3, "warmup_steps": 4},
    "auto": {"link": "10gbit", "step_time": "1s", "adapts": False},  # which averages gradients from step 5 on
    "dpsgd": {},
}
OTHERS = {
    name: {"period": 3} if "period" in strategies[name].model_fields else {}
    for name in strategies.names()
    if name not in (*QUICK, "one_byte") and strategies[name].__module__.startswith("disttrain.strategies.")
} | {"streaming_diloco": {"period": 4, "fragments": 2}}


def trained(rank, name, settings, has_scaler, fused=False, clips=False):
    model = DistributedDataParallel(network(CPU))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, fused=fused)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0 ** (8 + rank), growth_interval=2, enabled=has_scaler)
    exchange = disttrain.attach(model, optimizer, name, steps=STEPS, scaler=scaler, pace="equal", **settings)
    for step in range(STEPS):
        factor = torch.inf if step in OVERFLOWS[rank] else 1.0
        scaler.scale(factor * loss_of(model, samples(2 * step + rank))).backward()
        if clips:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert "step" in vars(scaler) or not has_scaler or name == "local"
    weights = weights_of(exchange.finish())
    assert "step" not in vars(scaler)
    return weights, exchange.step


def with_and_without(world, cases):
    found = {}
    for name, settings in cases.items():
        plain = trained(world.rank, name, settings, has_scaler=False)
        found[name, "one"] = plain, trained(world.rank, name, settings, has_scaler=world.rank == 0, clips=True)
        found[name, "both"] = plain, trained(world.rank, name, settings, has_scaler=True, fused=world.rank == 0)
    return found


@pytest.mark.parametrize("cases", [QUICK, pytest.param(OTHERS, marks=pytest.mark.slow)], ids=["some", "all others"])
def test_a_scaler_changes_no_weight_and_its_skipped_steps_count(workers, cases):
    for found in workers(2, with_and_without, cases):
        for case, ((expected, _), (weights, steps)) in found.items():
            assert steps == STEPS or case[0] == "local", case
            assert torch.allclose(weights, expected, atol=1e-3 if case[0] == "thin_link" else 1e-6), case


def clipped_by_value(world, fused):
    model = nn.Linear(2, 1, bias=False)
    optimizer, scaler = torch.optim.SGD(model.parameters(), lr=0.1, fused=fused), torch.amp.GradScaler("cpu")
    exchange = disttrain.attach(model, optimizer, "local_sgd", period=4, scaler=scaler)
    before = weights_of(model)
    scaler.scale(1e38 * model(torch.ones(2)).sum()).backward()
    scaler.unscale_(optimizer)
    nn.utils.clip_grad_value_(model.parameters(), 1.0)
    scaler.step(optimizer)
    return exchange.step, torch.equal(weights_of(model), before), weights_of(exchange.finish()).isfinite().all().item()


@pytest.mark.parametrize("fused", [False, True])
def test_an_overflow_that_clipping_has_hidden_changes_nothing(workers, fused):
    assert workers(2, clipped_by_value, fused) == [(1, True, True)] * 2


def with_skips(world, has_scaler):
    model = network(CPU)
    optimizer, scaler = torch.optim.AdamW(model.parameters()), torch.amp.GradScaler("cpu", enabled=has_scaler)
    exchange = disttrain.attach(model, optimizer, "local_sgd", period=4, steps=8, scaler=scaler, pace=[3, 1])
    asked = []
    for step in range(8):
        scaler._scale = scaler._growth_tracker = None  # as in a scaler that has just been made or loaded
        asked.append(exchange.trains())
        if asked[-1]:
            scaler.scale(loss_of(model, samples(2 * step + world.rank))).backward()
        scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return weights_of(exchange.finish()), asked


def test_a_slower_worker_may_skip_steps_of_a_scaler_even_the_first(workers):
    (expected, _), (weights, asked) = (workers(2, with_skips, has_scaler)[1] for has_scaler in (False, True))
    assert not all(asked)
    assert torch.allclose(weights, expected, atol=1e-6)


def faults_beside_a_scaler(world):
    model = DistributedDataParallel(network(CPU))
    optimizer, scaler = torch.optim.SGD(model.parameters(), lr=0.1), torch.amp.GradScaler("cpu", enabled=world.rank == 0)
    exchange = disttrain.attach(model, optimizer, "auto", steps=8, scaler=scaler, pace="equal", **QUICK["auto"])
    for step in range(8):
        scaler.scale((1e36 if (step, world.rank) == (6, 0) else 1) * loss_of(model, samples(step))).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    exchange.finish()
    return exchange.attached.strategy.context.validity.non_finite, exchange.attached.strategy.context.validity.faults


def test_an_overflow_that_comes_with_averaged_gradients_is_not_blamed_on_the_data(workers):
    assert workers(2, faults_beside_a_scaler) == [(1, 0)] * 2
