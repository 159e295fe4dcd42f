"""Compressed gradients in real DDP: identity is DDP, buckets do not matter, a bad step leaves no trace, states survive."""

import contextlib
import copy
import io
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from disttrain.compression import EF14, EF21, EF21SGDM, BlockTopK, EControl, Identity, NoFeedback, TopK
from disttrain.driver.attachment import attach
from disttrain.routes import gradient_jobs
from disttrain.strategies import DDPConfig
from disttrain.worlds import TorchWorld
from tests.compression.drive import compressed

STEPS = 8
TOP = BlockTopK(ratio=2 / 16, block=16)


def small_model(layers=2):
    torch.manual_seed(0)
    hidden = [part for _ in range(layers) for part in (nn.Linear(33, 33), nn.Tanh())]
    return nn.Sequential(nn.Linear(6, 33), nn.Tanh(), *hidden, nn.Linear(33, 3))


def batch(step, rank):
    generator = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randn(5, 6, generator=generator), torch.randn(5, 3, generator=generator)


def loss(model, step, rank):
    inputs, targets = batch(step, rank)
    return (model(inputs) - targets).square().mean()


def flat(module):
    return torch.cat([p.detach().flatten() for p in module.parameters()])


def train(model, optimizer, rank, steps=range(STEPS)):
    for step in steps:
        loss(model, step, rank).backward()
        optimizer.step()
        optimizer.zero_grad()


def attached(world, strategy):
    module = small_model()
    found = attach(module, strategy, world)
    found.register_optimizer(torch.optim.SGD(module.parameters(), 0.1, momentum=0.5))
    return module, found.model, found.optimizer


def trained(world, strategy, steps=range(STEPS)):
    module, model, optimizer = attached(world, strategy)
    train(model, optimizer, world.rank, steps)
    return flat(module)


# --- the identity is DDP ---------------------------------------------------------------------------------------------


def identity_and_ddp(world):
    reference = trained(world, DDPConfig().build())
    rules = [NoFeedback(), EF14(), EF21(), EF21SGDM(eta=1.0), EControl()]
    found = [
        trained(world, compressed(Identity(), rule, name)) for rule in rules for name in ("gather", "two_phase", "all_reduce")
    ]
    warm = trained(world, compressed(Identity(), EF21(), "gather", warmup_steps=3))
    return reference, [*found, warm]


@pytest.mark.parametrize("size", [1, 2, pytest.param(3, marks=pytest.mark.slow)])
def test_the_identity_is_ddp(workers, size):
    for reference, found in workers(size, identity_and_ddp):
        for each in found:
            assert torch.allclose(each, reference, rtol=1e-6, atol=1e-6)


def after_the_warmup(world):
    ddp = trained(world, DDPConfig().build(), range(4))
    return ddp, trained(world, compressed(TOP, EControl(), warmup_steps=4), range(4))


def test_a_warmup_is_ddp(workers):
    for ddp, warm in workers(2, after_the_warmup):
        assert torch.allclose(ddp, warm, rtol=1e-6, atol=1e-6)


# --- buckets ---------------------------------------------------------------------------------------------------------


def compress(ddp, compressor, feedback=None, scaler=None, **settings):
    """Attaches the strategy to a user's own DDP module, with SGD."""
    strategy = compressed(compressor, feedback, **settings)
    strategy.context.loss_scale = None if scaler is None else scaler.get_scale
    found = attach(ddp, strategy, TorchWorld(ddp.process_group))
    found.register_optimizer(torch.optim.SGD(ddp.parameters(), 0.1, momentum=0.5))
    return found


def bare(world, layers=2, steps=STEPS, feedback=None, compressor=TOP, options=None, **settings):
    ddp = DistributedDataParallel(small_model(layers), **(options or {}))
    found = compress(ddp, compressor, feedback, **settings)
    train(ddp, found.optimizer, world.rank, range(steps))
    return flat(ddp), found.strategy


def under_several_layouts(world, reducer):
    layouts = [{}, {"bucket_cap_mb": 0.004}, {"static_graph": True}, {"find_unused_parameters": True, "bucket_cap_mb": 0.01}]
    found = [bare(world, options=each, feedback=EControl(), reducer=reducer)[0] for each in layouts]
    return [*found, trained(world, compressed(TOP, EControl(), reducer))]


@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
def test_results_do_not_depend_on_buckets_nor_on_who_drives(workers, reducer):
    for found in workers(2, under_several_layouts, reducer):
        for each in found[1:]:
            assert torch.equal(each, found[0])


def many_buckets(world, reducer):
    with patch.multiple(gradient_jobs, LEAST_ENTRIES=1, MOST_JOBS=10**6):  # or they would be joined
        own, strategy = bare(world, layers=22, steps=8, options={"bucket_cap_mb": 1e-4}, reducer=reducer)
    return own, strategy.world.traffic.collectives


@pytest.mark.slow
@pytest.mark.parametrize("reducer", ["gather", pytest.param("two_phase", marks=pytest.mark.slow)])
def test_many_buckets_never_hang_and_replicas_stay_equal(workers, reducer):
    results = workers(3, many_buckets, reducer)
    assert results[0][1] >= 7 * 24, "there were that many buckets"
    for own, _ in results:
        assert torch.equal(own, results[0][0])


# --- a training step -------------------------------------------------------------------------------------------------


def accumulated_and_whole(world):
    ends = []
    for micro in (1, 4):
        strategy = compressed(TOP, EF14())
        module, model, optimizer = attached(world, strategy)
        for step in range(STEPS):
            inputs, targets = (
                torch.cat(parts) for parts in zip(*(batch(10 * step + m, world.rank) for m in range(4)), strict=True)
            )
            for number, (x, y) in enumerate(zip(inputs.chunk(micro), targets.chunk(micro), strict=True), 1):
                with contextlib.nullcontext() if number == micro else model.no_sync():
                    ((model(x) - y).square().mean() / micro).backward()
            optimizer.step()
            optimizer.zero_grad()
        ends.append(flat(module))
    return ends


def test_accumulated_gradients_are_compressed_once(workers):
    for whole, accumulated in workers(2, accumulated_and_whole):
        assert torch.allclose(whole, accumulated, atol=1e-5)


def one_bad_gradient(world, feedback, reducer):
    strategy = compressed(TOP, feedback, reducer)
    module = small_model()
    found = attach(module, strategy, world)
    found.register_optimizer(torch.optim.SGD(module.parameters(), 0.1, momentum=0.5))
    model, optimizer = found.model, found.optimizer
    train(model, optimizer, world.rank, range(3))
    before = flat(module), copy.deepcopy(strategy.shared | strategy.local)
    (loss(model, 3, world.rank) * (float("inf") if world.rank == 1 else 1.0)).backward()
    optimizer.step()
    optimizer.zero_grad()
    after = strategy.shared | strategy.local
    same = torch.equal(before[0], flat(module)) and all(torch.equal(before[1][name], after[name]) for name in after)
    counts = dict(vars(found.counts))
    train(model, optimizer, world.rank, range(4, 6))
    return same, counts, flat(module)


@pytest.mark.parametrize("feedback", [EF14(), EF21SGDM(eta=0.2), EControl()], ids=lambda each: type(each).__name__)
@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
def test_infinity_on_one_worker_makes_all_skip_and_leaves_no_trace(workers, feedback, reducer):
    results = workers(2, one_bad_gradient, feedback, reducer)
    for same, counts, end in results:
        assert same
        assert counts == {"steps": 4, "updates": 3, "consecutive_skips": 1}
        assert end.isfinite().all()
        assert torch.equal(end, results[0][2])


class Branches(nn.Module):
    """Two experts, of which a step uses one, the other, or on this worker none of a gate."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.stem, self.even, self.odd = nn.Linear(6, 16), nn.Linear(16, 3), nn.Linear(16, 3)

    def forward(self, x, expert):
        hidden = torch.tanh(self.stem(x))
        return self.even(hidden) if expert == 0 else self.odd(hidden)


def sends_with_unused(world):
    """EF14's books of the odd expert: what was applied, and what is left, against the sum of its gradients."""
    module, strategy = Branches(), compressed(TopK(ratio=0.1), EF14(), "gather", find_unused_parameters=True)
    attached = attach(module, strategy, world)
    model, optimizer = attached.model, torch.optim.SGD(module.parameters(), 1.0)
    attached.register_optimizer(optimizer)
    start, total = module.odd.weight.detach().clone(), torch.zeros(3, 16)
    for step in range(9):
        expert = [0, 1, world.rank][step % 3]  # nobody, everybody, or one worker uses the odd one
        inputs, targets = batch(step, world.rank)
        own = copy.deepcopy(module)
        (own(inputs, expert) - targets).square().mean().backward()
        if own.odd.weight.grad is not None:
            total += own.odd.weight.grad
        (model(inputs, expert) - targets).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    (param,) = [param for param in strategy.layout.params if param.name == "odd.weight"]
    left = strategy.mean.memory.of(param)["error"].view(3, 16)
    return start - module.odd.weight.detach(), total, left


def test_nothing_is_lost_of_parameters_that_take_no_part(workers):
    (applied, *first), (_, *second) = workers(2, sends_with_unused)
    mean_total, mean_left = (first[0] + second[0]) / 2, (first[1] + second[1]) / 2
    assert mean_left.abs().max() > 1e-3
    assert torch.allclose(applied, mean_total - mean_left, atol=1e-5)


def with_and_without_scaling(world):
    ends = []
    for scaling in (False, True):
        module = small_model()
        ddp = DistributedDataParallel(module)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=2, enabled=scaling)
        optimizer = compress(ddp, TOP, EControl(), scaler=scaler if scaling else None).optimizer
        for step in range(STEPS):
            value = loss(ddp, step, world.rank) * (float("nan") if step == 3 and world.rank == 0 else 1.0)
            scaler.scale(value).backward()
            if scaling or step != 3:
                scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        ends.append(flat(module))
    return ends


def test_a_loss_scale_that_changes_changes_nothing(workers):
    for plain, scaled in workers(2, with_and_without_scaling):
        assert torch.equal(plain, scaled)


# --- bare --------------------------------------------------------------------------------------------------------------


def saved_and_loaded(world):
    straight, _ = bare(world, feedback=EControl(), reducer="two_phase")
    module = small_model()
    ddp = DistributedDataParallel(module)
    compression = compress(ddp, TOP, EControl(), reducer="two_phase")
    optimizer = compression.optimizer
    train(ddp, optimizer, world.rank, range(3))
    file = io.BytesIO()
    torch.save([compression.state_dict(), module.state_dict(), optimizer.state_dict()], file)
    file.seek(0)
    again = small_model()
    ddp = DistributedDataParallel(again)
    compression = compress(ddp, TOP, EControl(), reducer="two_phase")
    optimizer = compression.optimizer
    for live, state in zip((compression, again, optimizer), torch.load(file), strict=True):  # weights_only is the default
        live.load_state_dict(state)
    train(ddp, optimizer, world.rank, range(3, STEPS))
    with pytest.raises(ValueError, match="error is missing in it"):
        compression.load_state_dict(compression.state_dict() | {"strategy": {}})
    return straight, flat(again)


def test_a_bare_scripts_state_goes_on_bit_by_bit(workers):
    for straight, continued in workers(2, saved_and_loaded):
        assert torch.equal(straight, continued)


def inside_a_subgroup(world, reducer, compressor):
    """The mean over workers 1 and 2 of three; worker 0 has no part in it."""
    group = dist.new_group([1, 2])
    if world.rank == 0:
        return None
    module = small_model()
    ddp = DistributedDataParallel(module, process_group=group)
    compress(ddp, compressor, EF21(), reducer=reducer, warmup_steps=1)
    means = []
    for step in range(3):
        ddp.zero_grad()
        loss(ddp, step, world.rank).backward()
        means.append(torch.cat([p.grad.flatten() for p in module.parameters()]))
        own = [copy.deepcopy(module) for _ in (1, 2)]
        for rank, each in enumerate(own, 1):
            each.zero_grad()
            loss(each, step, rank).backward()
        exact = torch.stack([torch.cat([p.grad.flatten() for p in each.parameters()]) for each in own]).mean(0)
        assert torch.allclose(means[-1], exact, atol=1e-5)
    return means[-1]


@pytest.mark.parametrize(
    ("reducer", "compressor"),
    [("gather", TopK(ratio=1.0, values="fp32")), ("two_phase", TopK(ratio=1.0, values="fp32")), ("all_reduce", Identity())],
)
def test_a_ddp_over_some_ranks_averages_theirs(workers, reducer, compressor):
    _, one, other = workers(3, inside_a_subgroup, reducer, compressor)
    assert torch.equal(one, other)


def one_ignored(world):
    module = small_model()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["2.bias"])
    ddp = DistributedDataParallel(module)
    compression = compress(ddp, TOP, EF14())
    for step in range(3):
        ddp.zero_grad()
        loss(ddp, step, world.rank).backward()
    return int(compression.state_dict()["strategy"]["exchanges"])


def test_a_backward_is_one_exchange_also_if_ddp_ignores_a_parameter(workers):
    assert workers(2, one_ignored) == [3, 3]


def another_ranks_state(world):
    compression = compress(DistributedDataParallel(small_model()), TOP)
    state = compression.state_dict() | {"worker": [1 - world.rank, 2]}
    with pytest.raises(ValueError, match=f"the state is of worker {1 - world.rank} of 2, this is worker {world.rank} of 2"):
        compression.load_state_dict(state)
    with pytest.raises(ValueError, match="'auto', 'gather', 'two_phase' or 'all_reduce'"):
        compressed(TOP, reducer="two-phase")


def test_another_ranks_state_is_refused(workers):
    workers(2, another_ranks_state)
