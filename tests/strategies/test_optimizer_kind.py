"""An optimizer's kind follows from what it does, whatever its settings are called. A run prints it, and it can be set."""

import random

import pytest
import torch
import torch.distributed as dist
from torch import nn, optim

from disttrain.cli.planning.choice import built_in_like
from disttrain.driver.attachment import attach
from disttrain.optim import ImportedOptimizerConfig
from disttrain.optim.several import SeveralOptimizers
from disttrain.strategies import AutoConfig, DDPConfig, ThinLinkConfig
from disttrain.strategies.optimizer_kind import OptimizerKind, Steps
from disttrain.strategies.roles import round_engine_of
from disttrain.worlds import StackedWorld
from tests.strategies.loops import engine_of


class OtherNames(optim.Optimizer):
    """Muon with the names that Microsoft's has for its settings, and an Adam-like rule for groups that ask for it."""

    def __init__(self, params, lr=0.01, beta1=0.9, epsilon=1e-8):
        super().__init__(params, {"lr": lr, "beta1": beta1, "epsilon": epsilon, "algorithm": "muon"})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.sub_(self.direction(parameter.grad, group), alpha=group["lr"])

    def direction(self, gradient, group):
        if group["algorithm"] != "muon" or gradient.ndim < 2:
            return gradient.sign()
        left, _, right = torch.linalg.svd(gradient, full_matrices=False)
        return left @ right


class PlainWithEps(OtherNames):
    def __init__(self, params, lr=0.01, eps=1e-8):
        optim.Optimizer.__init__(self, params, {"lr": lr, "eps": eps})

    def direction(self, gradient, group):
        torch.rand(1)
        random.random()
        return gradient


class NeedsTheModel(OtherNames):
    def __init__(self, model, lr):
        super().__init__(model.parameters(), lr)


class Sends(OtherNames):
    def direction(self, gradient, group):
        dist.all_reduce(gradient)
        return gradient


def matrix():
    return [nn.Parameter(torch.zeros(3, 5))]


@pytest.mark.parametrize(
    ("kind", "steps"),
    [
        *((kind, Steps.PROPORTIONAL) for kind in (optim.SGD, optim.ASGD, PlainWithEps)),
        *((kind, Steps.NORMALISED) for kind in (optim.AdamW, optim.RAdam, optim.NAdam, optim.Adamax, optim.RMSprop)),
        *((kind, Steps.NORMALISED) for kind in (optim.Adagrad, optim.Adadelta, optim.Adafactor, optim.Rprop)),
        *((kind, Steps.ISOTROPIC) for kind in (optim.Muon, OtherNames)),
    ],
)
def test_the_kind_is_found_also_at_the_start_of_a_warm_up(kind, steps):
    optimizer = kind(matrix(), lr=1e-5)
    optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)
    found = OptimizerKind.of(optimizer)
    assert (found.steps, found.is_assumed) == (steps, False)


def test_one_group_or_member_with_muons_steps_decides():
    others = {"params": matrix(), "algorithm": "lion"}
    assert Steps.of(OtherNames([dict(others)])) is Steps.NORMALISED
    assert Steps.of(OtherNames([others, {"params": matrix()}])) is Steps.ISOTROPIC
    assert Steps.of(SeveralOptimizers([optim.AdamW(matrix()), optim.Muon(matrix())])) is Steps.ISOTROPIC


def test_finding_it_changes_neither_the_optimizer_nor_random_numbers():
    optimizer = PlainWithEps(matrix(), lr=1e-5)
    before = (optimizer.state_dict(), torch.get_rng_state().tolist(), random.getstate())
    assert not OptimizerKind.of(optimizer).is_assumed
    assert (optimizer.state_dict(), torch.get_rng_state().tolist(), random.getstate()) == before


def alone_with_a_copy_that_sends(world):
    return world.rank != 0 or OptimizerKind.of(Sends(matrix())).is_assumed


def test_a_copy_never_waits_for_other_workers(workers):
    assert workers(2, alone_with_a_copy_that_sends) == [True, True]


@pytest.mark.parametrize("config", [ThinLinkConfig(period=8, fragments=2), AutoConfig(link=10**6, step_time=0.1)])
def test_the_run_prints_the_kind_and_warns_if_it_is_only_assumed(config):
    def strategy(build, **settings):
        return engine_of(config.model_copy(update=settings), 2, build).strategy

    found = strategy(lambda model: OtherNames(model.parameters()))
    assert "optimizer_kind muon" in found.description
    assert round_engine_of(found).outer.lr > 1
    assert not found.warning
    assert "like adam: set strategy.optimizer_kind" in strategy(lambda model: NeedsTheModel(model, 0.1)).warning
    given = strategy(lambda model: NeedsTheModel(model, 0.1), optimizer_kind="sgd")
    assert "optimizer_kind sgd" in given.description
    assert (round_engine_of(given).outer.lr, given.warning) == (1, "")


@pytest.mark.parametrize(("kind", "guessed", "found"), [(optim.Muon, "adam", "muon"), (optim.Rprop, "sgd", "adam")])
def test_a_run_whose_kind_was_guessed_goes_on_with_the_right_one_and_refines_only_later_steps(kind, guessed, found):
    def attached(**settings):
        module = nn.Linear(8, 8, bias=False)
        config = ThinLinkConfig(period=4, fragments=2, refines_steps=True, **settings)
        result = attach(module, config.build(), StackedWorld(1))
        result.register_optimizer(kind(module.parameters()))
        return result

    state = attached(optimizer_kind=guessed).state_dict() | {"format": 7}
    resumed = attached()
    resumed.load_state_dict(state)
    assert f"optimizer_kind {found}" in resumed.strategy.description
    assert torch.equal(resumed.strategy.x, state["parameters"])
    refined = resumed.strategy.local.get("refined")
    assert refined is None if found == "muon" else torch.equal(refined, state["parameters"])


@pytest.mark.parametrize(("target", "like"), [("Muon", "muon"), ("ASGD", "sgd"), ("RAdam", "adamw")])
def test_a_plan_goes_by_the_kind_of_an_imported_optimizer(target, like):
    config = ImportedOptimizerConfig(target=f"torch.optim:{target}")
    assert built_in_like(config, DDPConfig()) == like
    assert built_in_like(config, AutoConfig(optimizer_kind="sgd")) == "sgd"
