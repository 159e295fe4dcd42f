"""``auto`` among equal sharded hosts, where it takes gradients too, and each process sends its own."""

from copy import deepcopy

import pytest
import torch
from torch import nn

import disttrain
from disttrain.core.dtensors import shard_of
from disttrain.optim import AdamWConfig, COSMOSConfig
from disttrain.strategies.auto.gradients import Gradients
from disttrain.strategies.auto.measuring import LinkSpeed
from disttrain.strategies.auto.optimizers import fingerprint
from disttrain.strategies.auto.strategy import FIRST_STEPS
from tests.integrations.fixed_sites import sharded, weights_of
from tests.optim.sharded_modules import mesh_of
from tests.simulation.commands import simulate
from tests.swaps import swap_to
from tests.training.host_runs import EQUAL, RESUME, SHARDED, config as config, console, distance, in_turn, records, succeed

slow = pytest.mark.slow
PARAMETERS = 3 * 64 * 65
BUDGETS = {Gradients.EXACT: 2000, Gradients.CAST: 500, Gradients.FOUR_BITS: 100, Gradients.TWO_BITS: 25, Gradients.LATE: 5}
"""Bits for each parameter and step."""
OF_ROUNDS = 0.5


class Loop:
    """Two hosts of two processes. The model's last layer is never used."""

    def __init__(self, rank, budget, optimizer=None, **settings):
        torch.manual_seed(0)
        self.rank, self.model = rank, Layers()
        sharded(self.model, mesh_of(2, 2))
        self.optimizer = (optimizer or AdamWConfig(lr=0.01)).build(self.model)
        given = {} if budget is None else {"link": round(budget * PARAMETERS), "step_time": 1.0}
        self.exchange = disttrain.attach(self.model, self.optimizer, "auto", pace="equal", **given, **settings)
        self.strategy = self.exchange.attached.strategy
        self.strategy.context.knows_the_loop = budget != BUDGETS[Gradients.TWO_BITS]  # then auto may take the delay

    def backward(self, step):
        data = torch.randn(8, 64, generator=torch.Generator().manual_seed(4 * step + self.rank))
        (self.model(data) - 1).square().mean().backward()

    def train(self, steps):
        for step in steps:
            self.backward(step)
            self.optimizer.step()
            self.optimizer.zero_grad()
        return weights_of(self.model)

    @property
    def way(self):
        return self.strategy._estimates.way if self.strategy.gradients_due else None

    def change_the_link(self, budget):
        self.strategy._estimates._given_link = LinkSpeed(round(budget * PARAMETERS / 8), 0)


class Layers(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(64, 64) for _ in range(3))

    def forward(self, x):
        return self.layers[1](self.layers[0](x).tanh())


def straight_and_resumed(world, way, optimizer):
    loop = Loop(world.rank, BUDGETS[way], optimizer)
    chosen = loop.train(range(FIRST_STEPS))
    middle = loop.train(range(FIRST_STEPS, 22))
    state = loop.exchange.state_dict()
    loop.backward(22)
    gradient = shard_of(loop.model.layers[0].weight.grad).clone()
    loop.optimizer.zero_grad()
    loop.exchange.load_state_dict(deepcopy(state))  # an optimizer goes on in the tensors that it has loaded
    before = loop.exchange.traffic.wire_bytes
    straight = loop.train(range(22, 26))
    sent = loop.exchange.traffic.wire_bytes - before
    assert loop.way is way
    assert torch.equal(straight[-64 * 65 :], chosen[-64 * 65 :]), "weight decay leaves the unused layer alone"
    loop.exchange.finish()

    again = Loop(world.rank, BUDGETS[way], optimizer)
    again.exchange.load_state_dict(state)
    again.train(range(22, 26))
    return {
        "chosen": chosen,
        "middle": middle,
        "straight": straight,
        "resumed": weights_of(again.exchange.finish()),
        "gradient": gradient,
        "bits": 8 * sent / 4 / PARAMETERS,
    }


@pytest.mark.parametrize(
    ("way", "optimizer", "bits"),
    [
        (Gradients.FOUR_BITS, None, 4),
        pytest.param(Gradients.EXACT, COSMOSConfig(rank=4), 32, marks=slow),
        pytest.param(Gradients.CAST, None, 16, marks=slow),
        pytest.param(Gradients.TWO_BITS, COSMOSConfig(rank=4), 2, marks=slow),
        pytest.param(Gradients.LATE, None, 2, marks=slow),
    ],
)
def test_hosts_take_the_bits_that_the_link_hides_stay_equal_and_resume_bitwise(workers, way, optimizer, bits):
    everybody = workers(4, straight_and_resumed, way, optimizer)
    first = everybody[0]
    assert not torch.equal(first["chosen"], first["middle"])
    for each in everybody:
        assert torch.equal(each["chosen"], first["chosen"])
        assert torch.equal(each["straight"], first["straight"])
        assert torch.equal(each["resumed"], first["straight"])
    sees_the_mean = torch.equal(first["gradient"], everybody[2]["gradient"])
    assert sees_the_mean == (way is not Gradients.LATE)
    assert bits <= first["bits"] < bits + 1


def over_a_changing_link(world):
    loop, step, found = Loop(world.rank, BUDGETS[Gradients.FOUR_BITS]), 0, []
    for budget, steps in ((100, 8), (5, 40), (OF_ROUNDS, 40), (100, 150)):
        loop.change_the_link(budget)
        weights = loop.train(range(step, step + steps))
        found.append((loop.way, weights))
        step += steps
    loop.exchange.finish()
    return found


@slow
def test_hosts_change_between_gradients_the_delay_and_rounds(workers):
    first, _, other_host, _ = workers(4, over_a_changing_link)
    assert [way for way, _ in first] == [Gradients.FOUR_BITS, Gradients.LATE, None, Gradients.FOUR_BITS]
    are_equal = [torch.equal(ours, theirs) for (_, ours), (_, theirs) in zip(first, other_host, strict=True)]
    assert are_equal == [True, True, False, True]


def frozen_for_a_while(world):
    loop = Loop(world.rank, BUDGETS[Gradients.FOUR_BITS])
    first_layer = loop.model.layers[0].requires_grad_(False)
    frozen = loop.train(range(6))
    first_layer.requires_grad_(True)
    return frozen, loop.train(range(6, 8)), weights_of(loop.exchange.finish())


@slow
def test_a_layer_may_be_frozen_while_auto_chooses(workers):
    (frozen, trained, _), _, (_, of_the_other_host, _), _ = workers(4, frozen_for_a_while)
    assert not torch.equal(frozen[:64], trained[:64])
    assert torch.equal(trained, of_the_other_host)


def test_optimizers_with_states_for_other_parameters_are_not_alike():
    def after_training(number):
        layers = Layers().layers
        optimizer = torch.optim.AdamW(layers.parameters())
        layers[number](torch.ones(64)).sum().backward()
        optimizer.step()
        return fingerprint(optimizer)

    assert after_training(0) == after_training(0) != after_training(1)


def with_uneven_ends(world):
    loop = Loop(world.rank, BUDGETS[Gradients.TWO_BITS])
    loop.train(range(8 if world.rank < 2 else 12))
    return weights_of(loop.exchange.finish())


@slow
def test_a_host_may_end_earlier(workers):
    first, *others = workers(4, with_uneven_ends)
    assert all(torch.equal(first, each) for each in others)


def with_probes(world):
    loop = Loop(world.rank, None)
    loop.train([0])
    return loop.strategy._chooser._probe_the_way_of_gradients(2**18)


@slow
def test_all_processes_probe_the_link_together_and_agree(workers):
    first, *others = workers(4, with_probes)
    assert first.bytes_per_second > 0
    assert others[0] == first
    assert others[1] == others[2] == first


@slow
def test_a_config_learns_as_whole_hosts_do_and_resumes_on_equal_hosts_only(launched, config, tmp_path):
    whole = ("strategy={name: auto, link: 3mbit, step_time: 1s}", *swap_to("adamw"), *EQUAL)
    stopped = [(name, SHARDED, *whole, "training.stop_after=8") for name in ("halves", "fewer")]
    runs = [("straight", SHARDED, *whole), *stopped, ("halves", SHARDED, *whole, RESUME)]
    succeed(launched(4, in_turn, config, tmp_path, runs, (2, 2)))
    assert "auto has chosen gradients in 4 bits in every step" in console(tmp_path / "straight")
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert not simulate(config, tmp_path / "rows", "--workers", "2", "--gradients", "loop", *whole)
    expected = pytest.approx(records(tmp_path / "straight", "loss"), rel=0.02)  # shards round in tiles of their own
    assert records(tmp_path / "rows", "loss") == expected

    resumed = [("fewer", SHARDED, *whole, RESUME)]
    refused = launched(3, in_turn, config, tmp_path, resumed, (2, 1))
    assert {outcome.code for (outcome,) in refused} == {2}
    assert "needs equally many processes" in str(refused[0])
    succeed(launched(2, in_turn, config, tmp_path, resumed, (1, 1)))
    assert records(tmp_path / "fewer", "loss") == expected


def reviewed(world, way):
    """Chooses by given times, and then reviews by the clock and a probe."""
    loop = Loop(world.rank, BUDGETS[way])
    loop.train(range(24))
    estimates = loop.strategy._estimates
    estimates._given_link = None
    loop.strategy._chooser._update_choice(probe_at=25)
    loop.train(range(24, 27))
    costs = loop.strategy.shared["way_costs"].clone()
    state = deepcopy(loop.exchange.state_dict())
    loop.exchange.finish()
    again = Loop(world.rank, None)
    again.exchange.load_state_dict(state)
    assert torch.equal(again.strategy.shared["way_costs"], costs)
    again.train(range(27, 29))
    return costs, weights_of(again.exchange.finish())


@pytest.mark.parametrize("way", [Gradients.FOUR_BITS, pytest.param(Gradients.LATE, marks=slow)])
def test_all_processes_get_the_same_costs_from_a_review_and_save_them(workers, way):
    (costs, weights), *others = workers(4, reviewed, way)
    assert costs[0, way].any()
    for their_costs, their_weights in others:
        assert torch.equal(their_costs, costs)
        assert torch.equal(their_weights, weights)
