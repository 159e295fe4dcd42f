"""The world over a log in memory, with workers in threads."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from disttrain.compression import EF14, Identity, ScaledSign
from disttrain.core.parameters import ParameterVector
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.elastic_runs.worlds.gathering_world import Participant
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.run_state import new_spec
from disttrain.strategies import ThinLinkConfig
from disttrain.worlds.lane_rules import LaneError
from disttrain.worlds.packing import pack, unpack
from tests.hub.store.memory import FaultyStore, MemoryObjects, MemoryStore
from tests.waiting import wait_until

TIMEOUT_SECONDS = 1.5  # a worker is silent after a third of this


@pytest.fixture
def worlds():
    shared = MemoryObjects()
    MemoryStore(shared).create("run", new_spec(2).encode())
    made = [ElasticWorld.enter(FaultyStore(MemoryStore(shared)), TIMEOUT_SECONDS, worker) for worker in range(2)]
    yield made
    for world in made:
        world.log.run_state.close()


def on_all(function, workers):
    with ThreadPoolExecutor(len(workers)) as threads:
        return list(threads.map(function, workers))


class Stepping(Participant):
    def __init__(self, strategy):
        self._strategy = strategy

    @property
    def step(self):
        return self._strategy.steps


class Told(Participant):
    """Has the step and the anchor that a test gives it."""

    step = 0
    anchor = None

    def __init__(self, anchor=None):
        self.anchor = anchor


def thin_link(world, period=2, entries=256, **settings):
    vector = ParameterVector({"weight": nn.Parameter(torch.zeros(entries))})
    strategy = ThinLinkConfig(period=period, **settings).build()
    strategy.begin(vector.x, vector.layout, world)
    world.participant = Stepping(strategy)
    return strategy


def train(strategy, steps, change):
    for _ in range(steps):
        strategy.before_step()
        strategy.x.add_(change)
        strategy.after_step()


def miss_rounds(first, second, rounds, changes):
    """Lets the second worker train one round that the first closes without it, and pass the further ones."""
    second.world.log.connection.store.down = True
    train(first, 2 * rounds, changes[0])
    first.settle()
    second.world.log.connection.store.down = False
    train(second, 2, changes[1])
    train(second, 2 * rounds - 2, 0.0)
    run_state = first.world.log.run_state
    wait_until(lambda: run_state.newest.notices != len(run_state.notices))  # it has said that it is ready


@pytest.mark.parametrize("delay", [0, 1])
def test_the_work_of_a_worker_that_was_left_out_is_in_its_next_delta_once(worlds, delay):
    first, second = strategies = on_all(lambda world: thin_link(world, compressor=Identity(), delay=delay), worlds)
    miss_rounds(first, second, 1, changes=(1.0, 16.0))
    for strategy in strategies:
        train(strategy, 1, 0.0)
    assert torch.equal(first.anchor, second.anchor)
    assert first.anchor.unique().tolist() == [2.0]
    assert (second.x - second.anchor).unique().tolist() == [32.0]


def test_a_worker_that_was_left_out_keeps_its_errors(worlds):
    first, second = on_all(lambda world: thin_link(world, compressor=ScaledSign(), feedback=EF14(), delay=0), worlds)
    on_all(lambda strategy: train(strategy, 2, torch.randn(256)), [first, second])
    errors = second.local["error.0"].clone()
    miss_rounds(first, second, 1, changes=(torch.randn(256), torch.randn(256)))
    assert errors.abs().max() > 0.1
    assert torch.equal(second.local["error.0"], errors)
    assert all(torch.equal(second.shared[name], state) for name, state in first.shared.items())


def test_work_that_has_missed_three_rounds_is_dropped(worlds):
    first, second = on_all(lambda world: thin_link(world, compressor=Identity(), delay=0), worlds)
    miss_rounds(first, second, 3, changes=(1.0, 16.0))
    assert second.x.unique().tolist() == [6.0]


def in_fragments(world):
    strategy = thin_link(world, period=4, entries=2**16, fragments=4, delay=3, compressor=Identity(), outer_lr=1.0)
    assert len(strategy.fragments) == 4
    return strategy


def test_fragments_are_uploaded_while_earlier_ones_wait_and_each_counts_once(worlds):
    for world in worlds:
        world.log.connection.timeouts = Timeouts()
    first, second = strategies = on_all(in_fragments, worlds)
    store = worlds[0].log.connection.store
    train(first, 3, 1.0)
    for round in (1, 2, 3):
        assert store.get(f"round/{round}/from/0/head", wait=20)
    assert store.list("record/") == []
    train(second, 3, 3.0)
    on_all(lambda strategy: train(strategy, 9, 0.0), strategies)
    assert [strategy.anchor.unique().tolist() for strategy in strategies] == [[6.0], [6.0]]


def test_a_worker_that_misses_fragments_in_flight_replays_them_and_sends_its_work_later(worlds):
    first, second = strategies = on_all(in_fragments, worlds)
    worlds[1].log.connection.store.down = True
    train(second, 3, 16.0)
    train(first, 6, 1.0)
    first.settle()
    worlds[1].log.connection.store.down = False
    train(second, 3, 0.0)
    assert worlds[0].log.connection.wait_for(lambda: worlds[0].log.run_state.notices, 20)
    train(first, 1, 0.0)  # this round's record admits it
    first.settle()
    train(second, 1, 0.0)
    for world in worlds:
        world.log.connection.timeouts = Timeouts()
    on_all(lambda strategy: train(strategy, 12, 0.0), strategies)
    assert torch.equal(first.anchor, second.anchor)
    sent_alone = [4, 5, 6, 6]  # by the first worker, in the fragments' last rounds without the second
    assert set(first.anchor.unique().tolist()) == {alone + (6 - alone + 48) / 2 for alone in sent_alone}


def test_a_job_beside_others_may_not_gather_twice(worlds):
    lane = worlds[0].lane("deltas")
    worlds[0].log.connection.give_up("it needs nobody")
    with pytest.raises(LaneError, match="only one primitive"):
        lane.start_pipelined(lambda: lane.mean(lane.mean(torch.ones(1, 1)))).take()


@pytest.mark.parametrize(("error", "is_noticed"), [(1e-6, False), (0.05, True)])
def test_a_worker_whose_anchor_has_strayed_beyond_rounding_needs_a_snapshot(worlds, caplog, error, is_noticed):
    anchor = torch.randn(1, 10_000, generator=torch.Generator().manual_seed(0))
    worlds[0].participant = Told(anchor)
    worlds[1].participant = Told(anchor + error * anchor.flip(1))
    on_all(lambda world: world.lane("deltas").mean(torch.ones(1, 1)), worlds)
    assert [world.log.has_lost_track for world in worlds] == [False, is_noticed]
    assert ("drifted away from that of worker 0" in caplog.text) == is_noticed


def test_a_number_that_only_one_worker_asks_for_holds_up_nobody_for_good(worlds):
    """The first waits for a mean that the second never calls for, while that one waits for it in a round."""
    for world in worlds:
        world.participant = Told()
        world.begin()

    def work(world):
        world.participant.step = 1
        own = world.mean(torch.tensor([[5.0]])) if world.rank == 0 else None
        world.participant.step = 2
        return own, world.lane("deltas").mean(torch.tensor([[float(world.rank)]]))

    (own, first), (_, second) = on_all(work, worlds)
    assert (own.item(), first.item(), second.item()) == (5.0, 0.5, 0.5)


def test_a_worker_that_has_given_up_hears_only_itself_and_writes_nothing(worlds):
    world = worlds[0]
    world.log.connection.give_up("enough")
    assert world.lane("deltas").gather(torch.ones(1, 3)).shape == (1, 1, 3)
    assert worlds[1].log.connection.store.list("record/") == []


def test_a_snapshot_keeps_containers_keys_and_dtypes():
    weights = torch.arange(6.0).view(2, 3)
    state = {"a": (weights.T, weights.bfloat16()), 7: [None, "text", 0.1, True, torch.zeros(1, 0)], "flags": weights > 2}
    again = unpack(pack(state))
    assert again[7][:4] == state[7][:4]
    assert isinstance(again["a"], tuple)
    torch.testing.assert_close(
        [*again["a"], again[7][4], again["flags"]], [*state["a"], state[7][4], state["flags"]], rtol=0, atol=0
    )
