"""The estimates of EF21 and EControl in rounds stay right while workers come and go, and while their weights change."""

import math

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.elastic_runs.worlds.recorded_world import RecordedWorld
from disttrain.hub.private.owner import invite
from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.store.joining import new_line
from disttrain.strategies import strategies
from disttrain.worlds import StackedWorld
from tests.hub.private.conftest import study as study
from tests.hub.private.sites import coordinator as coordinator, started
from tests.integrations.broken_sites import LEARNED, noise
from tests.integrations.sites import Site

WORKERS, ENTRIES = 4, 32
LAYOUT = Layout((ParameterSlice("weight", (ENTRIES,), 0),), ENTRIES)
OPTIMA = torch.randn(WORKERS, ENTRIES, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
EVERYBODY = list(range(WORKERS))
rules = pytest.mark.parametrize("rule", ["ef21", "econtrol"])


class Quadratics:
    """Workers with unlike optima, and a round in every step. ``present`` has those that count in the next rounds."""

    def __init__(self, rule, is_elastic=True):
        own = {"period": 1, "compressor": {"name": "top_k", "ratio": 0.25}, "feedback": {"name": rule}, "reducer": "gather"}
        self.strategy, self.present = strategies["local_sgd"].model_validate(own).build(), EVERYBODY
        world = RecordedWorld(EVERYBODY, WORKERS, lambda _: self.present) if is_elastic else StackedWorld(WORKERS)
        self.strategy.begin(torch.zeros_like(OPTIMA), LAYOUT, world)

    def train(self, rounds):
        strategy = self.strategy
        for _ in range(rounds):
            strategy.before_step()
            strategy.x.lerp_(OPTIMA, 0.1)
            strategy.after_step()
        return strategy.anchor[0]


@rules
def test_workers_that_all_stay_compute_what_fixed_ones_do(rule):
    assert torch.equal(Quadratics(rule).train(12), Quadratics(rule, is_elastic=False).train(12))


@rules
def test_those_who_remain_reach_their_own_optimum(rule):
    run = Quadratics(rule)
    run.train(30)
    run.present = [0, 1, 3]
    torch.testing.assert_close(run.train(200), OPTIMA[run.present].mean(0), rtol=0, atol=1e-5)


ROUND = st.tuples(
    st.sets(st.sampled_from(EVERYBODY)) | st.just(EVERYBODY),
    st.lists(st.sampled_from([0.0, 1.0, 3.0]), min_size=WORKERS, max_size=WORKERS) | st.just([1.0] * WORKERS),
    st.sampled_from([None, None, *EVERYBODY]),
)


@rules
@settings(max_examples=60)
@given(st.lists(ROUND, min_size=1, max_size=8))
def test_the_shared_estimate_is_the_mean_of_the_contributors_own_after_every_round(rule, rounds):
    run = Quadratics(rule)
    strategy = run.strategy
    for present, work, restarted in rounds:
        run.present, strategy.work = sorted(present), torch.tensor(work, dtype=torch.float64)
        if restarted is not None:
            strategy.forget_own_state(restarted)
        run.train(1)
        if present:
            weights = strategy.work[run.present] if strategy.work[run.present].any() else torch.ones(len(present)).double()
            mean = weights @ strategy.local["estimate.0"][run.present] / weights.sum()
            torch.testing.assert_close(strategy.shared["mean_estimate.0"][0], mean)


def assert_a_broken_site_is_left_out(line_of, rule):
    own = {"strategy": "local_sgd", "period": 4, "compressor": {"name": "top_k", "ratio": 0.5}, "feedback": {"name": rule}}
    sites = []
    for number in range(3):
        harm = noise(math.nan, [17] * (number == 2))
        sites.append(Site(line_of(f"site{number}"), f"site{number}", harm=harm, samples=100 * (1 + number), steps=96, **own))
        if not number:
            sites[0].exchange.training.membership.site.start()
    assert [each.result(120).error for each in [started(site.train) for site in sites]] == [None] * 3
    assert [each.exchange.summary()["recoveries"] for each in sites] == [0, 0, 1]
    assert len({each.digest for each in sites}) == 1
    assert sites[0].loss < LEARNED
    return [each.exchange.attached.strategy for each in sites]


@pytest.mark.parametrize("rule", ["econtrol", pytest.param("ef21", marks=pytest.mark.slow)])
def test_sites_through_a_hub(study, rule):
    line = new_line(study.hub.address)
    study.open(line).create("terms", RunTerms(least=3).encode())
    everybody = assert_a_broken_site_is_left_out(lambda _: line.text(), rule)
    estimates = [each.local["estimate.0"] for each in everybody]
    assert not torch.equal(estimates[0], estimates[1])
    mean = sum((1 + number) * each for number, each in enumerate(estimates)) / 6
    torch.testing.assert_close(everybody[0].shared["mean_estimate.0"], mean)


@pytest.mark.slow
@pytest.mark.parametrize("study", [3], indirect=True)
@rules
def test_sites_of_a_private_run(study, coordinator, rule):
    assert_a_broken_site_is_left_out(lambda name: invite(study.line, name).text(), rule)
    coordinator.result(30)
