"""``auto`` tells compressing from waiting, and takes more bits or fewer by what it has measured."""

import pytest
import torch

from disttrain.strategies import AutoConfig, QuantizedConfig
from disttrain.strategies.auto import experience
from disttrain.strategies.auto.choice import FIRST_STEPS
from disttrain.strategies.auto.gradients import Gradients
from disttrain.strategies.restoring import restore_states
from tests.strategies.auto.pairs import PARAMETERS, STEP_SECONDS, Pair

FOUR_BITS = 80
"""A budget at which four bits are best, if they cost little."""


class Compressing(Pair):
    """Few bits cost so many seconds in a step: ``exposed`` ones in which the worker waits, and ``hidden`` ones of launches."""

    exposed = 0.0
    hidden = 0.0
    jitter = 0.0
    """The seconds that workers wait for each other, whatever they send."""

    @property
    def way(self):
        return Gradients(self.strategy.arrangement["way"]) if self.strategy.gradients_due else None

    def ways(self, steps):
        """Trains, and returns the ways that were taken in turn."""
        taken = []
        for _ in range(steps):
            factor = {Gradients.FOUR_BITS: 1, Gradients.TWO_BITS: 2, Gradients.LATE: 3}.get(self.way, 0)
            self.seconds += factor * (self.exposed + self.hidden) + self.jitter
            self.world.traffic.expose(factor * self.exposed + self.jitter)
            self.world.traffic.coding_seconds += factor * self.exposed
            self.train(1)
            if self.engine.steps >= FIRST_STEPS and taken[-1:] != [self.way]:
                taken.append(self.way)
        return taken


@pytest.mark.parametrize("link", [None, round(FOUR_BITS * PARAMETERS / STEP_SECONDS)], ids=["probed", "given"])
@pytest.mark.parametrize("kind", ["exposed", "hidden"])
def test_slow_compressing_leads_to_more_bits_and_it_stays_there(kind, link):
    run = Compressing(FOUR_BITS, AutoConfig(link=link))
    setattr(run, kind, 0.095)
    assert run.ways(130) == [Gradients.FOUR_BITS, Gradients.CAST]
    assert "compressing has added 95" in run.told[-1]
    assert torch.equal(*run.replicas.x)


def test_it_follows_the_link_to_fewer_bits_and_back():
    run = Compressing(5_000)
    run.exposed = 0.002
    assert run.ways(20) == [Gradients.EXACT]
    run.budget = FOUR_BITS
    assert run.ways(50) == [Gradients.EXACT, Gradients.FOUR_BITS]
    run.budget = 5_000
    assert run.ways(110) == [Gradients.FOUR_BITS, Gradients.EXACT]


def test_a_link_that_is_slower_than_its_setting_gets_fewer_bits():
    run = Compressing(40, AutoConfig(link="100gbit"))
    run.exposed = 0.005
    assert run.ways(100) == [Gradients.EXACT, Gradients.CAST, Gradients.FOUR_BITS]


def test_waiting_for_uneven_steps_costs_no_bits_and_a_review_sends_no_optimizer_state():
    run = Compressing(5_000)
    run.jitter = 0.02
    assert run.ways(40) == [Gradients.EXACT]
    assert run.strategy.choice.probe_at > run.strategy.choice.since == FIRST_STEPS


def test_a_way_that_was_slow_for_a_while_is_tried_again(monkeypatch):
    monkeypatch.setattr(experience, "LEAST_MEMORY", 30)
    run = Compressing(FOUR_BITS)
    run.exposed = 0.1
    assert run.ways(30)[-1] == Gradients.CAST
    run.exposed = 0.002
    assert run.ways(120) == [Gradients.CAST, Gradients.FOUR_BITS]


@pytest.mark.parametrize("has_costs", [True, False], ids=["today", "0.4.0"])
def test_a_resumed_run_remembers_the_costs_or_measures_them_anew(has_costs):
    first, resumed = Compressing(FOUR_BITS), Compressing(FOUR_BITS).train(FIRST_STEPS)
    first.exposed = resumed.exposed = 0.1
    first.ways(30)
    resumed.strategy.rearrange(first.strategy.arrangement)
    for run in (first, resumed):
        run.strategy.settle()
    saved = first.strategy.shared | first.strategy.local
    restore_states(resumed.strategy, {name: each for name, each in saved.items() if has_costs or name not in experience.STATES})
    assert resumed.ways(60) == ([Gradients.CAST] if has_costs else [Gradients.CAST, Gradients.FOUR_BITS, Gradients.CAST])


@pytest.mark.parametrize("config", [QuantizedConfig(), AutoConfig(link="50mbit", step_time=0.1)], ids=lambda each: each.name)
def test_no_clock_changes_the_bits_of_quantized_or_of_auto_with_given_times(config):
    slow, fast = (Pair(budget, config).train(40) for budget in (0.1, 5_000))
    assert slow.world.traffic.wire_bytes == fast.world.traffic.wire_bytes
    assert torch.equal(slow.replicas.x, fast.replicas.x)
