"""thin_link with Muon: workers pull their momenta towards the mean of all, and the outer step grows with their number."""

import pytest
import torch
from hypothesis import given, strategies as st
from torch import nn

from disttrain.compression import Identity
from disttrain.optim import COSMOSConfig, Muon, MuonConfig
from disttrain.optim.muon import pull_
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import LocalSGDConfig, ThinLinkConfig
from disttrain.worlds import StackedWorld
from tests import parity
from tests.compression.vectors import SEEDS, gaussian
from tests.swaps import swap_to
from tests.training.small_run import interrupted, write_config

MUON = MuonConfig(ns_dtype="float32")
SIDES = st.integers(1, 12)


def polar(x):
    left, _, right = torch.linalg.svd(x, full_matrices=False)
    return left @ right


def momentum_gap(momentum, own, mean):
    """Returns the way to the estimated mean: twice what half a pull changes."""
    pulled = momentum.clone()
    pull_(pulled, own, mean, 0.5)
    return 2 * (pulled - momentum)


@given(SIDES, SIDES, st.floats(1e-6, 1e3), SEEDS)
def test_the_gap_is_exact_if_workers_share_their_scales_and_step_along_their_momenta(m, n, rate, seed):
    directions, root = polar(gaussian(3, m, n, seed=seed)), gaussian(min(m, n), min(m, n), seed=seed + 1)
    momenta = root @ root.T @ directions if m <= n else directions @ root @ root.T
    deltas = rate * directions
    gaps = momentum_gap(momenta, deltas, deltas.mean(0).expand_as(deltas))
    torch.testing.assert_close(momenta + gaps, momenta.mean(0).expand_as(momenta))


@given(SIDES, SIDES, st.lists(st.sampled_from([0.0, 1e-20, 1e-6, 1.0, 1e6]), min_size=3, max_size=3), SEEDS)
def test_the_gap_is_bounded_by_the_momentum_whatever_the_deltas_are(m, n, scales, seed):
    momentum, own, mean = (scale * x for scale, x in zip(scales, gaussian(3, 1, m, n, seed=seed).float(), strict=True))
    assert momentum_gap(momentum, own, mean).norm() <= 4.001 * max(m, n) ** 0.5 * max(momentum.norm(), 1e-15)


def trained(strategy, workers=4, optimizer=MUON, steps=22):
    """Steps with gradients that are mostly each worker's own noise."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(16, 48), nn.Linear(48, 16))
    module[0].bias.requires_grad_(False)
    engine = Engine(Replicas(module, workers), strategy.build(), StackedWorld(workers), optimizer.build)
    common = 0.1 * torch.randn(engine.replicas.layout.d)
    for _ in range(steps):
        engine.step(common + torch.randn_like(engine.replicas.x))
    return engine


def spread(engine, entry):
    states = ([state[entry].flatten() for state in each.state.values() if entry in state] for each in engine.optimizer.instances)
    return float(torch.stack([torch.cat(each) for each in states]).std(0).mean())


def test_the_pull_is_the_same_inside_autocast():
    def pulled(autocast):
        weight = nn.Parameter(torch.zeros(6, 4))
        muon, (momentum, own, mean) = Muon([weight]), gaussian(3, 6, 4, seed=0).float()
        muon.state[weight]["momentum"].copy_(momentum)
        with torch.autocast("cpu", enabled=autocast):
            muon.pull_momentum({weight: (own, mean)}, 0.8)
        return muon.state[weight]["momentum"]

    assert torch.equal(pulled(autocast=True), pulled(autocast=False))


@pytest.mark.parametrize(("split", "entry"), [({}, "momentum"), ({"0.weight": 3}, "momentum.2")])
def test_momenta_come_closer_to_each_other(split, entry):
    muon = MuonConfig(ns_dtype="float32", split=split)
    pulled, alone = (trained(ThinLinkConfig(period=4, momentum_pull=pull), optimizer=muon) for pull in (None, 0.0))
    assert spread(pulled, entry) < 0.7 * spread(alone, entry)


def test_without_a_pull_delay_and_compression_it_is_local_sgd():
    plain = ThinLinkConfig(period=4, delay=0, compressor=Identity(), momentum_pull=0.0)
    assert torch.equal(trained(plain).strategy.finish(), trained(LocalSGDConfig(period=4)).strategy.finish())


@pytest.mark.parametrize(
    ("workers", "settings", "lr"),
    [
        (1, {}, 1.0),
        (2, {}, 1.27),
        (4, {}, 1.62),
        (16, {}, 2.0),
        (4, {"outer_lr": 0.9}, 0.9),
        (4, {"outer_momentum": 0.3}, 1.0),
        (4, {"momentum_pull": 0.0}, 1.0),
    ],
)
def test_the_outer_step_grows_with_the_workers_unless_the_user_has_set_it(workers, settings, lr):
    config = ThinLinkConfig(period=4, delay=1, compressor=Identity(), **settings)
    start, closed, landed = (trained(config, workers, steps=steps).strategy for steps in (0, 4, 5))
    expected = lr * (1 + config.outer_momentum) * closed.sent.mean(0)
    assert float((start.anchor[0] - landed.anchor[0] - expected).norm()) < 0.005 * expected.norm()
    assert not start.warning


def test_the_run_says_what_it_has_chosen():
    assert trained(ThinLinkConfig(), 2, steps=0).strategy.description.endswith("; momentum_pull 0.8, outer_lr 1.27")


@pytest.mark.parametrize(
    ("workers", "how"), [(3, "sign(block=1024), what"), (4, "in two phases, the second by low_bit(block=1024, bits=2)")]
)
def test_signs_are_gathered_unless_two_phases_save_bytes(workers, how):
    engine = Engine(Replicas(nn.Linear(256, 256), workers), ThinLinkConfig().build(), StackedWorld(workers), MUON.build)
    assert how in engine.strategy.description


def test_cosmos_is_pulled_if_that_is_asked_for_and_its_momenta_come_closer():
    def under(**settings):
        return spread(
            trained(ThinLinkConfig(**settings), optimizer=COSMOSConfig(ns_dtype="float32", rank=8), steps=18), "momentum"
        )

    assert under(refines_steps=True) == under(momentum_pull=0.8) < 0.7 * under()
    assert under(refines_steps=True, momentum_pull=0) == under()


def test_a_pull_is_refused_for_other_optimizers():
    strategy = ThinLinkConfig(momentum_pull=0.5).build()
    with pytest.raises(ValueError, match=r"momentum_pull is for disttrain's Muon and COSMOS, not for torch\.optim\.sgd\.SGD"):
        Engine(Replicas(parity.build_model(), 2), strategy, StackedWorld(2), parity.build_optimizer)


@pytest.mark.parametrize("size", [2, 4, pytest.param(5, marks=pytest.mark.slow)])
def test_rows_and_processes_are_bitwise_the_same(workers, size):
    build = ThinLinkConfig(period=4).build
    parity.compare(workers(size, parity.record, build, False, MUON.build), build, 0.0, False, MUON.build)


def test_a_run_resumes_bitwise_with_an_exchange_in_flight(launched, tmp_path):
    settings = "strategy.name=thin_link", "strategy.period=3", *swap_to("muon")
    straight, resumed = interrupted(launched, 2, write_config(tmp_path), tmp_path, *settings, stop=10)
    assert [digest for digest, _ in straight] == [digest for digest, _ in resumed]


@pytest.mark.parametrize("workers", [2, 4])
@pytest.mark.parametrize("steps", [20, 21, 22], ids=["just closed", "in flight", "landed"])
def test_the_result_is_the_mean_of_the_workers_models_without_their_old_errors(workers, steps):
    strategy = trained(ThinLinkConfig(period=4), workers, steps=steps).strategy
    mean = strategy.x.mean(0)
    not_landed = (strategy.anchor - mean).norm()
    assert (strategy.finish() - mean).norm() < 0.4 * not_landed


@pytest.mark.parametrize(("rate", "exchanges"), [(1.0, 3), (0.01, 1)])
def test_a_run_ends_with_one_exchange_if_its_learning_rate_has_decayed(rate, exchanges):
    strategy = trained(ThinLinkConfig(period=4), 2).strategy
    strategy.x.lerp_(strategy.anchor, 1 - rate)  # as if the open round had had this rate
    before = int(strategy.shared["exchanges.0"])
    strategy.finish()
    assert int(strategy.shared["exchanges.0"]) - before == exchanges
