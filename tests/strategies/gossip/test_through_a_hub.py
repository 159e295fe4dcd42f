"""Gossip in an elastic run: a site downloads its peers' models only, and the last merge goes in stages."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hypothesis import given, strategies as st
from torch import nn

from disttrain.core.parameters import ParameterVector
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.elastic_runs.worlds.gathering_world import Participant
from disttrain.elastic_runs.worlds.recorded_world import RecordedWorld
from disttrain.hub.protocol.run_state import new_spec
from disttrain.strategies import RareGossipConfig
from disttrain.worlds import StackedWorld
from disttrain.worlds.messages import EMPTY_HEADER, Header, Update
from disttrain.worlds.staged_mean import mean_in_stages
from tests.hub.store.memory import MemoryBucket, MemoryObjects, MemoryStore

ENTRIES, ROUNDS = 100_000, 40


class Stepping(Participant):
    def __init__(self, strategy):
        self._strategy = strategy

    @property
    def step(self):
        return self._strategy.steps


def trained(world, rounds):
    """In every step, a worker adds its own number to all weights but the first."""
    layout = ParameterVector({"weight": nn.Parameter(torch.zeros(ENTRIES))}).layout
    strategy, x = RareGossipConfig(period=1, guard=False).build(), torch.full((len(world.ids), layout.d), 0.1)
    strategy.begin(x, layout, world)
    world.participant = Stepping(strategy)
    for _ in range(rounds):
        strategy.before_step()
        x[:, 1:] += world.ids[:, None]
        strategy.after_step()
    return strategy.finish()


def through_a_store(sites, rounds, kind=MemoryStore):
    """Returns each site's result, and the bytes that it has downloaded."""
    shared = MemoryObjects()
    MemoryStore(shared).create("run", new_spec(sites).encode())

    def site(number):
        store, sizes = kind(shared), []
        get = store.get

        def counting(name, wait=0.0):
            data = get(name, wait)
            sizes.append(len(data or b""))
            return data

        store.get = counting
        world = ElasticWorld.enter(store, 120, number)
        try:
            return trained(world, rounds), sum(sizes)
        finally:
            world.log.run_state.close()

    with ThreadPoolExecutor(sites) as threads:
        return list(zip(*threads.map(site, range(sites)), strict=True))


@pytest.mark.slow
def test_a_sites_download_hardly_grows_with_the_number_of_sites():
    (_, of_four), (results, of_sixteen) = through_a_store(4, ROUNDS), through_a_store(16, ROUNDS)
    assert ROUNDS * 2 * ENTRIES < max(of_four) < max(of_sixteen) < 1.2 * min(of_four)
    assert all(torch.equal(each, results[0]) for each in results)
    torch.testing.assert_close(results[0], trained(StackedWorld(16), ROUNDS))


def test_sites_in_a_bucket_download_few_models_and_end_as_their_simulation_does():
    results, downloads = through_a_store(5, 2, MemoryBucket)
    assert max(downloads) < 6.1 * 4 * ENTRIES  # a peer's in 16 bits in each round, then three models, and then one of each party
    simulated = trained(RecordedWorld(range(5), 5, lambda _: range(5)), 2)
    assert all(torch.equal(each, simulated) for each in results)


class Losing(RecordedWorld):
    """Loses some workers after the first stage."""

    def __init__(self, size, first, later):
        super().__init__(range(size), size, lambda _: later if self.downloads else first)
        self.downloads = []

    def exchange_update(self, message):
        result = super().exchange_update(message._replace(header=Header(update=Update(1, 1.0, 1.0))))
        contributors, indices = result.attendance.contributors, result.attendance.indices
        self.downloads.append(max(len(message.needs(contributors, [place])) for place in indices))
        return result


@given(st.integers(1, 70).flatmap(lambda size: st.tuples(st.just(size), st.sets(st.integers(0, size - 1), min_size=1))))
def test_stages_give_the_mean_of_those_that_were_let_in_even_if_one_is_lost_meanwhile(case):
    size, present = case[0], sorted(case[1])
    x = torch.randn(size, 5, generator=torch.Generator().manual_seed(size))
    x[:, 0] = 0.1
    x[[row for row in range(size) if row not in present]] = torch.nan
    world = Losing(size, present, later=[row for row in range(size) if row != present[0]])
    mean = mean_in_stages(world, x, EMPTY_HEADER, otherwise=x[:1]).rows
    torch.testing.assert_close(mean[0], x[present].mean(0))
    assert mean[0, 0] == x[present[0], 0]
    assert max(world.downloads) <= 4
    assert len(world.downloads) == next(stages for stages in (1, 2, 3, 4) if len(present) <= 4**stages)


@pytest.mark.parametrize("size", [1, 6])
def test_without_a_sound_model_the_merge_gives_the_last_common_one(size):
    last = torch.ones(1, 3)
    assert torch.equal(mean_in_stages(Losing(size, [], []), torch.full((size, 3), torch.nan), EMPTY_HEADER, last).rows, last)
