"""Programs for the ``ElasticWorld`` of version 0.1 run on today's log. Workers are threads."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
from torch import nn

from disttrain.core.errors import UserError
from disttrain.core.parameters import ParameterVector
from disttrain.hub.protocol.run_state import new_spec
from disttrain.legacy import api_meeting
from disttrain.legacy.api_meeting import Membership
from disttrain.strategies import LocalSGDConfig
from disttrain.worlds import ElasticWorld, MixingRound
from disttrain.worlds.lane_rules import LaneError
from disttrain.worlds.traffic import Traffic
from tests.hub.store.memory import MemoryObjects, MemoryStore

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
TIMEOUT = timedelta(seconds=30)


def on_all(function, worlds):
    with ThreadPoolExecutor(len(worlds)) as threads:
        try:
            return list(threads.map(function, worlds, timeout=30))
        finally:
            for world in worlds:
                world.log.run_state.close()


@pytest.fixture
def old_worlds(monkeypatch):
    """``old_worlds(founders, newcomers)`` makes worlds as a program for 0.1 does, but with a log in memory."""

    def make(founders, newcomers=0):
        store = MemoryObjects()
        MemoryStore(store).create("run", new_spec(founders).encode())
        monkeypatch.setattr(api_meeting, "open_store", lambda line: MemoryStore(store))
        return [ElasticWorld(Membership("s@127.0.0.1:1", own, founders), TIMEOUT, True) for own in range(founders + newcomers)]

    return make


def value(world):
    return torch.full((1, 3), 10.0**world.membership.own)


def test_workers_meet_at_an_old_address_and_strangers_do_not():
    from disttrain.worlds.meeting_point import MeetingPoint
    from disttrain.worlds.membership import Membership

    point, traffic = MeetingPoint(2, secret="s"), Traffic()
    try:
        with pytest.warns(DeprecationWarning, match="ElasticWorld.enter"):
            worlds = [ElasticWorld(Membership(f"s@127.0.0.1:{point.port}", own, 2), TIMEOUT, traffic=traffic) for own in (0, 1)]
        assert on_all(lambda world: world.mean(value(world)).tolist(), worlds) == [[[5.5] * 3]] * 2
        assert traffic.wire_bytes > 0
        with pytest.raises(UserError, match="certificate"):
            Membership(f"wrong@127.0.0.1:{point.port}", 0, 2)
    finally:
        point.close()


def test_a_job_is_repeated_among_those_that_are_left(old_worlds):
    def work(world):
        lane, seen = world.lane("sums"), []
        world.begin()

        def job(x):
            size, rank = lane.size, lane.rank
            return size, rank, float(lane.gather(x / size).sum(1)[0, 0])

        seen.append(lane.start(job, value(world)).take())
        if world.rank == 1:
            world.log.run_state.post("gone", 1, "it was killed")  # as its launcher says
            return seen
        return [*seen, world.start(job, value(world)).take(), world.size, world.rank, world.membership.lost]

    first, _, last = on_all(work, old_worlds(3))
    assert first == [(3, 0, pytest.approx(37)), (2, 0, 50.5), 3, 0, {1: "it was killed"}]
    assert last == [(3, 2, pytest.approx(37)), (2, 1, 50.5), 3, 2, {1: "it was killed"}]


def test_jobs_have_all_primitives_but_start_no_job(old_worlds):
    def work(world):
        def job(x):
            world.begin_order()
            with pytest.raises(LaneError, match="was started by a job"):
                world.start(len, ())
            parts = world.transpose(x[:, None, :1] * torch.tensor([[1.0], [2.0]]))
            received = world.exchange(x, MixingRound(torch.tensor([[1], [0]])))
            return parts.flatten().tolist(), float(received[0, 0, 0]), float(world.start_mean_(x.clone()).wait()[0, 0])

        return world.start(job, value(world)).take()

    assert on_all(work, old_worlds(2)) == [([1, 10], 10, 5.5), ([2, 20], 1, 5.5)]


def test_a_newcomer_takes_over_the_state_and_takes_part(old_worlds):
    def work(world):
        state, news = torch.zeros(3), None  # steps, steps with the newcomer, and the sum of the means
        for steps, told in world.take_over(False) if world.membership.joins else ():
            state, news = told.get("state", state), told.get("news")
            assert steps == state[0]
        world.begin()
        while state[1] < 2:
            world.meet_newcomers(int(state[0]), state.clone, lambda: "hello")
            time.sleep(0.01)
            mean = float(world.mean(value(world))[0, 0])
            state += torch.tensor([1, mean > 30, mean])
        world.wait_for_the_summary()
        if world.leads:
            world.membership.say("finish")
        return state.tolist(), news, world.leads or world.membership.finished

    first, second, newcomer = on_all(work, old_worlds(2, newcomers=1))
    assert first == second == (newcomer[0], None, True)
    assert newcomer[1:] == ("hello", True)


def test_a_worker_that_is_cut_off_does_not_go_on_alone(old_worlds):
    (world,) = old_worlds(1)
    world.begin()
    world.log.run_state.close()
    with pytest.raises(RuntimeError, match="so the others go on without it"):
        world.mean(value(world))


def test_a_strategy_runs_on_it(old_worlds):
    def work(world):
        vector, strategy = ParameterVector({"weight": nn.Parameter(torch.zeros(3))}), LocalSGDConfig(period=1).build()
        strategy.begin(vector.x, vector.layout, world)
        world.begin()
        strategy.before_step()
        strategy.x.add_(10.0**world.rank)
        strategy.after_step()
        return strategy.x[:, :3].tolist()

    assert on_all(work, old_worlds(2)) == [[[5.5] * 3]] * 2


def test_todays_world_starts_jobs_and_says_what_replaces_its_connections():
    store = MemoryObjects()
    MemoryStore(store).create("run", new_spec(2).encode())
    worlds = [ElasticWorld.enter(MemoryStore(store), 30, worker) for worker in (0, 1)]
    assert on_all(lambda world: world.start(lambda x: world.mean(x) * world.size, value(world)).take()[0, 0], worlds) == [11, 11]
    with pytest.raises(AttributeError, match="call the world's gather"):
        worlds[0].connect(None, 1)
