"""Attached strategies equal what users would write by hand, and nothing is exchanged that they did not ask for."""

import copy
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

from disttrain.driver.attachment import attach
from disttrain.strategies import DDPCastConfig, DDPConfig, Strategy

STEPS = 8


def small_model(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 33), nn.Tanh(), nn.Linear(33, 33), nn.Tanh(), nn.Linear(33, 3))


def batch(step, rank):
    generator = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randn(5, 6, generator=generator), torch.randn(5, 3, generator=generator)


def train(model, optimizer, rank, steps=range(STEPS), accumulate=1):
    for step in steps:
        for micro in range(accumulate - 1):
            with model.no_sync():
                inputs, targets = batch(100 * (micro + 1) + step, rank)
                (model(inputs) - targets).square().mean().backward()
        inputs, targets = batch(step, rank)
        (model(inputs) - targets).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def flat(module):
    return torch.cat([p.detach().flatten() for p in module.parameters()])


def trained_by_torch(world, accumulate):
    module = small_model()
    ddp = nn.parallel.DistributedDataParallel(module)
    train(ddp, torch.optim.AdamW(module.parameters(), 1e-2), world.rank, accumulate=accumulate)
    return flat(module)


def attached(world, strategy=None, optimizer=torch.optim.SGD, lr=0.1, module=None, **options):
    """A strategy at work on a module and its optimizer."""
    module = module or small_model()
    found = attach(module, strategy or DDPConfig().build(), world)
    found.register_optimizer(optimizer(module.parameters(), lr), **options)
    return found


def trained_by_us(world, accumulate, strategy=None):
    found = attached(world, strategy, torch.optim.AdamW, 1e-2)
    train(found.model, found.optimizer, world.rank, accumulate=accumulate)
    return flat(found.module)


def ddp_and_ours(world, accumulate):
    return trained_by_torch(world, accumulate), trained_by_us(world, accumulate)


@pytest.mark.parametrize(("size", "accumulate"), [(1, 1), (2, 1), (2, 3), (3, 1), (4, 1)])
def test_ddp_is_torch_ddp_bitwise(workers, size, accumulate):
    for theirs, ours in workers(size, ddp_and_ours, accumulate):
        assert torch.equal(theirs, ours)


class GatheredMean(Strategy):
    """Averages parameter by parameter from gathered gradients: a strategy with a `reduce` of its own."""

    def reduce(self, units, gradients):
        assert [g.shape for g in gradients] == [(1, param.numel) for param in units]
        return [self.world.gather(g).mean(1) for g in gradients]


def gathered_and_dense(world):
    return trained_by_us(world, 1, GatheredMean()), trained_by_us(world, 1)


def test_a_strategy_that_reduces_by_parameter_sees_each_parameter(workers):
    for gathered, dense in workers(3, gathered_and_dense):
        assert torch.allclose(gathered, dense, rtol=1e-5, atol=1e-6)


def cast(world, dtype):
    return trained_by_us(world, 1, DDPCastConfig(dtype=dtype).build()), trained_by_us(world, 1), world.traffic


@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
def test_casting_halves_the_bytes_and_keeps_replicas_equal(workers, dtype):
    results = workers(2, cast, dtype)
    for rounded, exact, _ in results:
        assert torch.equal(rounded, results[0][0])
        assert not torch.equal(rounded, exact)
        assert torch.allclose(rounded, exact, atol=0.05)
    numel = flat(small_model()).numel()
    start = 2 * (32 + 8)  # both runs compare their first weights by a digest, and the factors of their gradients
    assert results[0][2].wire_bytes == pytest.approx(STEPS * numel * (2 + 4) + start, abs=STEPS * 2)  # an odd d is padded


def counted_locally(world):
    found, calls = attached(world, Strategy()), []
    for name in (
        "all_reduce",
        "broadcast",
        "all_gather_into_tensor",
        "all_gather_single",
        "all_gather",
        "barrier",
        "reduce",
        "send",
        "isend",
    ):
        setattr(dist, name, lambda *a, name=name, **k: calls.append(name))
    world.traffic.collectives = 0
    train(found.model, found.optimizer, world.rank)
    return calls, world.traffic.collectives


def test_no_communication_is_none(workers):
    assert workers(2, counted_locally) == [([], 0)] * 2


def starts_from_worker_zero(world):
    module = nn.BatchNorm1d(4)
    module.weight.data += world.rank
    module.running_mean += 10 * world.rank
    attach(module, Strategy(), world)
    return module.weight.detach().clone(), module.running_mean.clone()


def test_different_starts_become_worker_zeros(workers):
    for weight, running_mean in workers(3, starts_from_worker_zero):
        assert torch.equal(weight, torch.ones(4))
        assert torch.equal(running_mean, torch.zeros(4))


def one_bad_gradient(world):
    found = attached(world, None, torch.optim.AdamW, 1e-2)
    module, model, optimizer = found.module, found.model, found.optimizer
    train(model, optimizer, world.rank, steps=[0])
    before = flat(module), copy.deepcopy(optimizer.state_dict()["state"])
    inputs, targets = batch(1, world.rank)
    loss = (model(inputs) - targets).square().mean() * (float("nan") if world.rank == 1 else 1.0)
    loss.backward()
    optimizer.step()
    same_state = all(
        torch.equal(value, optimizer.state_dict()["state"][p][key])
        for p, entries in before[1].items()
        for key, value in entries.items()
    )
    return torch.equal(before[0], flat(module)), same_state, vars(found.counts)


def test_a_nan_on_one_worker_makes_all_skip_the_step(workers):
    counts = {"steps": 2, "updates": 1, "consecutive_skips": 1}
    assert workers(2, one_bad_gradient) == [(True, True, counts)] * 2


def schedules_and_hooks(world):
    found = attached(world, Strategy(), lr=0.5, multiplier=lambda update: 1.0 / (update + 1), clip_norm=1e-3)
    rates, called = [], []
    found.optimizer.register_step_post_hook(lambda *_: called.append(1))
    for step in range(3):
        before = flat(found.module)
        train(found.model, found.optimizer, world.rank, steps=[step])
        rates.append(found.optimizer.param_groups[0]["lr"])
        moved = float((flat(found.module) - before).norm())
        assert moved <= rates[-1] * 1e-3 * 1.01, "clipped to the norm"
    return rates, len(called)


def test_a_step_follows_the_schedule_and_is_clipped_and_the_users_hooks_run(workers):
    assert workers(1, schedules_and_hooks) == [([0.5, 0.25, 0.5 / 3], 3)]


def users_scheduler(world):
    found = attached(world, Strategy(), lr=0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(found.optimizer, 1, gamma=0.1)
    for step in range(2):
        train(found.model, found.optimizer, world.rank, steps=[step])
        scheduler.step()
    return found.optimizer.param_groups[0]["lr"]


def test_a_users_own_scheduler_works(workers):
    assert workers(1, users_scheduler) == [pytest.approx(0.005)]


def swapped(world):
    found = attached(world, Strategy())
    before = flat(found.module)
    with found.holding(torch.zeros_like(found.strategy.x)):
        inside = flat(found.module).abs().sum().item()
    return inside, torch.equal(before, flat(found.module)), found.model is found.module


def test_evaluation_parameters_are_swapped_in_and_out(workers):
    assert workers(1, swapped) == [(0.0, True, True)]


def scaled(world, kind, fused, clip_norm, scaling):
    """Parameters and norm after three steps, the second of which overflows."""
    found = attached(world, None, partial(kind, fused=fused), 1e-2, clip_norm=clip_norm)
    module, model, optimizer = found.module, found.model, found.optimizer
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**16, enabled=scaling)
    for step in range(3):
        inputs, targets = batch(step, world.rank)
        loss = (model(inputs) - targets).square().mean() * (float("inf") if step == 1 else 1.0)
        scaler.scale(loss).backward()
        if scaling and clip_norm is None:  # as a user does who clips by hand
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return flat(module), found.gradient_norm, vars(found.counts), scaler.get_scale()


def scaled_and_not(world):
    cases = [
        (kind, fused, clip) for kind in (torch.optim.SGD, torch.optim.AdamW) for fused in (True, False) for clip in (None, 0.1)
    ]
    return [(scaled(world, *case, True), scaled(world, *case, False)) for case in cases]


def test_a_gradient_scaler_changes_no_step(workers):
    for with_scaler, without in workers(1, scaled_and_not)[0]:
        assert torch.allclose(with_scaler[0], without[0], rtol=1e-5, atol=1e-7)
        assert with_scaler[1] == pytest.approx(without[1], rel=1e-5)
        assert with_scaler[2] == without[2] == {"steps": 3, "updates": 2, "consecutive_skips": 0}
        assert with_scaler[3] == 2.0**15


def with_sparse_gradients(world, strategy, clip_norm):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Embedding(9, 4, sparse=True), nn.Linear(4, 1))
    by_torch = copy.deepcopy(module)
    ddp = nn.parallel.DistributedDataParallel(by_torch) if strategy.reduces_gradients else by_torch
    found = attached(world, strategy, module=module, clip_norm=clip_norm)
    model, optimizer = found.model, found.optimizer
    theirs = torch.optim.SGD(by_torch.parameters(), 0.1)
    for _ in range(2):
        for each in (model, ddp):
            each(torch.tensor([1, 1, world.rank + 2])).square().mean().backward()
        dense = [p.grad.to_dense() if p.grad.is_sparse else p.grad for p in by_torch.parameters()]
        nn.utils.clip_grads_with_norm_(by_torch.parameters(), clip_norm, nn.utils.get_total_norm(dense))
        for each in (optimizer, theirs):
            each.step()
            each.zero_grad()
    return torch.allclose(flat(module), flat(by_torch), atol=1e-7)


@pytest.mark.parametrize("strategy", [Strategy(), DDPConfig().build()])
def test_sparse_gradients_are_clipped_and_stepped(workers, strategy):
    assert workers(2, with_sparse_gradients, strategy, 1e-2) == [True, True]


def test_sparse_gradients_that_cannot_be_exchanged_are_refused(workers):
    with pytest.raises(AssertionError, match="cannot exchange sparse gradients"):
        workers(1, with_sparse_gradients, GatheredMean(), 1e-2)


class WithoutRate(torch.optim.Optimizer):
    """Takes steps of a length of its own."""

    def __init__(self, params, _):
        super().__init__(params, {})

    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            p.data -= 0.1 * p.grad


def steps_without_a_rate(world):
    found = attached(world, None, WithoutRate)
    before = flat(found.module)
    train(found.model, found.optimizer, world.rank, steps=[0])
    with pytest.raises(ValueError, match="WithoutRate has no lr that a schedule could set"):
        attached(world, None, WithoutRate, multiplier=lambda update: 1.0)
    return torch.equal(before, flat(found.module))


def test_only_a_schedule_needs_a_learning_rate(workers):
    assert workers(1, steps_without_a_rate) == [False]


def trains_its_own_module(world, how):
    found = attached(world)
    module, model, optimizer = found.module, found.model, found.optimizer
    train(model, optimizer, world.rank, steps=[0], accumulate=2)
    optimizer.step()  # there is nothing to step by
    if how == "own module":
        train(module, optimizer, world.rank, steps=[1])
    else:
        with model.no_sync():
            train(model, optimizer, world.rank, steps=[1])


@pytest.mark.parametrize(("size", "how"), [(1, "own module"), (2, "no_sync")])
def test_gradients_that_nobody_else_has_seen_are_refused(workers, size, how):
    with pytest.raises(AssertionError, match=r"UserError: .* with gradients that no other worker has seen"):
        workers(size, trains_its_own_module, how)


def detached(world):
    module = small_model()
    module[3] = module[2]  # tied
    before = flat(module)
    parts = attach(module, DDPConfig().build(), world).detach().state_dict()
    own = [tensor.untyped_storage().nbytes() == tensor.nbytes for tensor in parts.values()]
    return own, parts["2.weight"].data_ptr() == parts["3.weight"].data_ptr(), torch.equal(flat(module), before)


def test_after_a_run_every_parameter_has_its_own_memory(workers):
    assert workers(1, detached) == [([True] * 8, True, True)]
