"""Predicted times agree with what can be computed by hand, and predicted bytes with what a simulation counts."""

import pytest
import torch
from torch import nn

from disttrain.cli.planning.prediction import (
    BACKWARD_SHARE,
    ComputeEvent,
    Link,
    SendEvent,
    WaitEvent,
    buckets,
    rehearse,
    replay,
)
from disttrain.core.parameters import FlatParameters
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import strategies
from disttrain.strategies.local_updates.diloco import LocalSGDConfig, StreamingDiLoCoConfig
from disttrain.strategies.thin_link.config import ThinLinkConfig
from disttrain.worlds import StackedWorld

BYTE_A_SECOND = Link(8)


def model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16), nn.Linear(16, 4))


def rehearsal(config, module=None, workers=2):
    flat = FlatParameters(module or model())
    return rehearse(config.build(), flat.x.clone(), flat.layout, workers)


@pytest.mark.parametrize(
    ("events", "seconds"),
    [
        ([ComputeEvent(1), SendEvent(0, 5), WaitEvent(0)], 15),
        ([SendEvent(0, 5), ComputeEvent(1), WaitEvent(0)], 10),  # hidden
        ([SendEvent(0, 15), ComputeEvent(1), WaitEvent(0)], 15),
        ([SendEvent(0, 15), ComputeEvent(0.5), WaitEvent(0), ComputeEvent(0.5)], 20),
        ([SendEvent(0, 5), SendEvent(1, 5), WaitEvent(1)], 10),  # one after another
        ([SendEvent(0, 5), ComputeEvent(1), SendEvent(1, 5), WaitEvent(0), WaitEvent(1)], 15),  # the link stood still in between
    ],
)
def test_a_worker_waits_only_for_what_is_not_there_yet(events, seconds):
    assert replay(events, 10, BYTE_A_SECOND) == seconds


def test_every_hop_takes_the_latency_and_headers_take_a_part_of_the_bandwidth():
    assert replay([SendEvent(0, 12, hops=3), WaitEvent(0)], 1, Link(8, latency_seconds=2)) == 18
    assert replay([SendEvent(0, 12), WaitEvent(0)], 1, Link(8, measured=False)) == pytest.approx(12 / 0.95)


@pytest.mark.parametrize(("name", "hops"), [("ddp", 2 * 4), ("ddp_cast", 2)])
def test_only_a_ring_passes_messages_on_from_worker_to_worker(name, hops):
    assert [event.hops for event in rehearsal(strategies[name](), workers=5).events if isinstance(event, SendEvent)] == [hops] * 3


@pytest.mark.parametrize("compute", [0.1, 1.0, 10.0])
def test_steps_of_rounds_take_what_the_formulas_say(compute):
    """H steps of C seconds, and an exchange of M seconds that may take d steps, make a round of HC + max(0, M − dC)."""
    link = Link(1000)
    for config, delay in (
        (LocalSGDConfig(period=6), 0),
        (StreamingDiLoCoConfig(period=6, delay=2, fragments=1), 2),
        (ThinLinkConfig(period=6, delay=6), 6),
    ):
        rehearsed = rehearsal(config)
        exchange = 6 * rehearsed.wire_bytes * 8 / 1000
        assert rehearsed.step_seconds(compute, link) == pytest.approx(compute + max(0, exchange - delay * compute) / 6)


@pytest.mark.parametrize("compute", [0.1, 100.0])
def test_a_delayed_step_takes_as_long_as_its_computing_or_its_exchange(compute):
    rehearsed, link = rehearsal(strategies["econtrol"](delay=1)), Link(1000)
    assert rehearsed.step_seconds(compute, link) == pytest.approx(max(compute, rehearsed.wire_bytes * 8 / 1000))


def test_ddp_sends_the_first_bucket_while_it_computes_the_others():
    module = nn.Sequential(*[nn.Linear(700, 700, bias=False) for _ in range(3)])  # 1.96 MB each
    rehearsed = rehearsal(strategies["ddp"](), module)
    first, rest = buckets(FlatParameters(module).layout.params)
    assert [len(first), len(rest)] == [1, 2]
    slow, fast = Link(8 * rehearsed.wire_bytes / 10), Link(8 * rehearsed.wire_bytes * 1e6)
    assert rehearsed.step_seconds(1.0, slow) == pytest.approx(10 + 1 - BACKWARD_SHARE * 2 / 3)
    assert rehearsed.step_seconds(1.0, fast) == pytest.approx(1.0, rel=1e-4)


OURS = [name for name in strategies.names() if strategies[name].__module__.startswith("disttrain.") and name != "auto"]


@pytest.mark.parametrize("name", OURS)
@pytest.mark.parametrize("workers", [2, 5])
def test_a_rehearsal_sends_what_the_first_worker_of_a_simulation_sends(name, workers):
    config = strategies[name](**({"period": 3} if "period" in strategies[name].model_fields else {}))
    rehearsed = rehearsal(config, workers=workers)
    world = StackedWorld(workers)
    replicas = Replicas(model(), workers)
    engine = Engine(replicas, config.build(), world, lambda module: torch.optim.SGD(module.parameters(), lr=0.1))
    before = world.traffic.wire_bytes
    for _ in range(rehearsed.steps):
        engine.step(torch.randn_like(replicas.x))
    assert (
        sum(event.wire_bytes for event in rehearsed.events if isinstance(event, SendEvent)) == world.traffic.wire_bytes - before
    )


@pytest.mark.parametrize("name", OURS)
def test_a_rehearsal_of_a_whole_run_also_has_its_first_rounds_and_its_end(name):
    config, steps = strategies[name](**({"period": 3} if "period" in strategies[name].model_fields else {})), 20
    flat, world, strategy = FlatParameters(model()), StackedWorld(2), config.build()
    rehearsed = rehearse(config.build(), flat.x.clone(), flat.layout, 2, steps=steps)
    strategy.context.total_steps = steps
    engine = Engine(Replicas(model(), 2), strategy, world, lambda module: torch.optim.SGD(module.parameters(), lr=0.1))
    for _ in range(steps):
        engine.step(torch.randn_like(engine.replicas.x))
    before_the_end = world.traffic.wire_bytes
    strategy.finish()
    times = rehearsed.run_times(0.0, BYTE_A_SECOND)
    assert (len(times.steps), times.steps[-1] + times.ending_seconds) == (steps, world.traffic.wire_bytes)
    assert times.ending_bytes == world.traffic.wire_bytes - before_the_end
