"""Workers with AdamW make the sum of every four steps isotropic, and nothing else that moves their weights."""

import pytest
import torch
from hypothesis import given, settings, strategies as st
from torch import nn

from disttrain.compression import Identity
from disttrain.core.parameters import lay_out
from disttrain.driver.attachment import attach
from disttrain.optim import AdamWConfig, MuonConfig, SGDConfig
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import AutoConfig, ThinLinkConfig
from disttrain.strategies.thin_link.refined_steps import refined
from disttrain.worlds import StackedWorld
from tests import parity
from tests.compression.vectors import SEEDS, gaussian
from tests.fake_cuda import FakeCuda

LAYOUT = lay_out([("matrix", torch.empty(6, 10)), ("vector", torch.empty(4))])
MATRIX = LAYOUT.params[0]
AUTO = AutoConfig(link=2_000, step_time=0.1)
AUTO_IN_SHORT_ROUNDS = AutoConfig(link=100_000, step_time=0.1, compresses_gradients=False)


def begun(config, workers=2, dtype=torch.float64):
    strategy = config.build()
    strategy.begin(torch.ones(workers, LAYOUT.d, dtype=dtype), LAYOUT, StackedWorld(workers))
    strategy.register_optimizer(torch.optim.AdamW([nn.Parameter(torch.zeros(1))]))
    return strategy


def move(strategy, changes):
    for change in changes:
        strategy.before_step()
        strategy.x += change
        strategy.after_step()


def by_its_spectrum(matrices):
    left, values, right = torch.linalg.svd(matrices, full_matrices=False)
    size = values.norm(dim=-1, keepdim=True)
    values = values / size
    for _ in range(5):
        values = 3.4445 * values - 4.7750 * values**3 + 2.0315 * values**5
    return left * (values * size / values.norm(dim=-1, keepdim=True))[..., None, :] @ right


@given(st.integers(1, 12), st.integers(1, 12), st.floats(0, 1), st.floats(1e-8, 1e3), SEEDS)
def test_a_sum_keeps_its_norm_and_its_zeros_and_still_points_its_way(m, n, share, scale, seed):
    sums = (scale * gaussian(3, m, n, seed=seed) * (gaussian(3, m, n, seed=seed + 1).erf().abs() > share)).float()
    result = refined(sums)
    torch.testing.assert_close(result.norm(dim=(1, 2)), sums.norm(dim=(1, 2)), rtol=1e-4, atol=0)
    assert not result[sums == 0].any()
    assert ((result * sums).sum((1, 2)) >= 0.2 * sums.square().sum((1, 2))).all()
    assert torch.equal(refined(sums[1:2]), result[1:2])


@settings(max_examples=15)
@given(st.integers(1, 11), st.integers(0, 11), SEEDS)
def test_it_is_thin_link_with_steps_that_were_refined_beforehand(period, delay, seed):
    rounds = {"period": period, "delay": min(delay, period), "compressor": Identity(), "outer_lr": 1.3, "outer_momentum": 0.5}
    changes = gaussian(3 * period, 2, LAYOUT.d, seed=seed)
    beforehand = changes.clone()
    for steps in (MATRIX.of(steps) for round in beforehand.split(period) for steps in round.split(4)):
        steps[-1] += by_its_spectrum(steps.sum(0)) - steps.sum(0)
    ours, expected = begun(ThinLinkConfig(refines_steps=True, **rounds)), begun(ThinLinkConfig(**rounds))
    move(ours, changes)
    move(expected, beforehand)
    torch.testing.assert_close(ours.x, expected.x)
    torch.testing.assert_close(ours.finish(), expected.finish())
    assert ours.world.traffic.wire_bytes == expected.world.traffic.wire_bytes


@pytest.mark.parametrize("event", ["join", "recover", "restart"])
def test_other_weights_are_not_taken_for_steps(event):
    strategy = begun(ThinLinkConfig(period=12, refines_steps=True))
    move(strategy, gaussian(6, 2, LAYOUT.d, seed=0))
    strategy.x.copy_(gaussian(1, LAYOUT.d, seed=1) if event == "restart" else torch.nan)
    getattr(strategy, event)(*[strategy.x[:1]] * (event == "restart"))
    move(strategy, [0.0] * 4)
    assert torch.equal(strategy.x, strategy.anchor.expand(2, -1))


def test_entries_that_are_frozen_later_come_to_rest():
    strategy = begun(ThinLinkConfig(period=6, refines_steps=True), dtype=torch.float32)
    changes = 0.1 * gaussian(90, 2, LAYOUT.d, seed=0).float()
    MATRIX.of(changes)[7:, :, :2] = 0
    move(strategy, changes[:60])
    before = MATRIX.of(strategy.anchor[0]).clone()
    move(strategy, changes[60:])
    assert (MATRIX.of(strategy.finish()[0]) != before).any(1).tolist() == [False] * 2 + [True] * 4


@pytest.mark.parametrize(
    ("optimizer", "dtype", "workers", "period", "outer", "refines"),
    [
        (AdamWConfig(), torch.float32, 2, 8, "outer_lr 1.21, outer_momentum 0.5, isotropic", True),
        (AdamWConfig(), torch.float32, 2, 32, "outer_lr 1.21, outer_momentum 0.5", True),
        (AdamWConfig(), torch.float32, 2, 100, "outer_lr 1.52", True),
        (AdamWConfig(), torch.float32, 8, 32, "outer_lr 2.8 (1 for vectors), outer_momentum 0.4, isotropic", True),
        (AdamWConfig(), torch.bfloat16, 2, 32, "outer_lr 1.52, outer_momentum 0.5, isotropic", False),
        (MuonConfig(), torch.float32, 2, 8, "outer_lr 1.21, outer_momentum 0.5", False),
        (SGDConfig(), torch.float32, 2, 8, "outer_lr 1", False),
    ],
)
def test_who_refines_and_with_which_outer_step(optimizer, dtype, workers, period, outer, refines):
    strategy = ThinLinkConfig(period=period, fragments=8, refines_steps=True).build()
    strategy.context.total_steps = 2000
    Engine(Replicas(parity.build_model().to(dtype), workers), strategy, StackedWorld(workers), optimizer.build)
    assert strategy.outer.description == outer
    assert ("every 4 steps" in strategy.description) == ("refined" in strategy.local) == refines


def adamw(module):
    return torch.optim.AdamW(module.parameters(), lr=0.01)


def test_rows_and_processes_agree(workers):
    build = ThinLinkConfig(period=6, fragments=3, refines_steps=True).build
    parity.compare(workers(2, parity.record, build, False, adamw), build, 0.0, False, adamw)


def attached_to(config, world, device="cpu", steps=None):
    module, strategy = parity.build_model().to(device), config.build()
    strategy.context.total_steps = steps
    attached = attach(module, strategy, world)
    attached.register_optimizer(adamw(module))
    return attached


def train(attached, steps):
    for _ in range(steps):
        for parameter in attached.module.parameters():
            parameter.grad = (
                (99 * parameter.detach() + int(attached.strategy.world.ids[0])).sin() if parameter.requires_grad else None
            )
        attached.optimizer.step()
    return attached.strategy.x.cpu().clone()


def resumed_from_version_4(world):
    new, old, resumed, again = (attached_to(AUTO, world) for _ in range(4))
    old.strategy.shared["refines"].fill_(False)
    train(old, 14)
    state = old.state_dict() | {"format": 4}
    del state["strategy"]["refines"]
    resumed.load_state_dict(state)
    train(resumed, 7)
    again.load_state_dict(resumed.state_dict())
    return train(again, 9), train(old, 16), train(new, 30)


def test_a_run_of_auto_that_began_without_it_goes_on_without_through_every_resume(workers):
    for again, old, new in workers(2, resumed_from_version_4):
        assert torch.equal(again, old)
        assert (new - old).abs().max() > 1e-3


def resumed_with_another_length(world, first, then):
    """Both lengths have enough rounds for the same outer step."""
    straight, resumed, other = (attached_to(AUTO_IN_SHORT_ROUNDS, world, steps=each) for each in (first, then, then))
    train(straight, 14)
    resumed.load_state_dict(straight.state_dict())
    return train(resumed, 16), train(straight, 16), train(other, 30)


@pytest.mark.parametrize(("first", "then"), [(255, 256), (256, 255)])
def test_a_run_of_auto_keeps_its_choice_if_it_is_resumed_with_another_length(workers, first, then):
    for resumed, straight, other in workers(2, resumed_with_another_length, first, then):
        assert torch.equal(resumed, straight)
        assert (other - straight).abs().max() > 1e-3


def test_on_a_gpu_the_state_may_be_in_the_hosts_memory():
    with FakeCuda():
        there, here = (
            attached_to(ThinLinkConfig(refines_steps=True, offload=each), StackedWorld(1), "cuda") for each in (False, True)
        )
        assert [each.strategy.local["refined"].is_cuda for each in (there, here)] == [True, False]
        assert torch.equal(train(there, 13), train(here, 13))
