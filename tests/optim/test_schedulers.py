"""The schedulers of torch and transformers act on Muon, SOAP and COSMOS as they do on torch's AdamW."""

from functools import partial

import pytest
import torch
from torch.optim import lr_scheduler

from disttrain.optim import AdamWConfig, Muon, SGDConfig
from tests.optim.contract import OPTIMIZERS, each_optimizer, groups, parameters, saved, train

SHAPES = [(6, 8), (7,)]
STEPS = 6
CYCLES = {
    "CyclicLR": lambda o: lr_scheduler.CyclicLR(o, 1e-4, 1e-2, step_size_up=3),
    "OneCycleLR": lambda o: lr_scheduler.OneCycleLR(o, 1e-2, total_steps=10),
}
TORCHS = CYCLES | {
    "ChainedScheduler": lambda o: lr_scheduler.ChainedScheduler([lr_scheduler.LinearLR(o), lr_scheduler.StepLR(o, 2)]),
    "ConstantLR": lambda o: lr_scheduler.ConstantLR(o, factor=0.4, total_iters=4),
    "CosineAnnealingLR": lambda o: lr_scheduler.CosineAnnealingLR(o, T_max=4),
    "CosineAnnealingWarmRestarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, T_0=2),
    "ExponentialLR": lambda o: lr_scheduler.ExponentialLR(o, gamma=0.9),
    "LambdaLR": lambda o: lr_scheduler.LambdaLR(o, lambda step: 1 / (1 + step)),
    "LinearLR": lambda o: lr_scheduler.LinearLR(o, start_factor=0.4, total_iters=4),
    "MultiplicativeLR": lambda o: lr_scheduler.MultiplicativeLR(o, lambda step: 0.8),
    "MultiStepLR": lambda o: lr_scheduler.MultiStepLR(o, [2, 4], gamma=0.9),
    "OneCycleLR without momentum": lambda o: lr_scheduler.OneCycleLR(o, 1e-2, total_steps=10, cycle_momentum=False),
    "PolynomialLR": lambda o: lr_scheduler.PolynomialLR(o, total_iters=4, power=0.9),
    "ReduceLROnPlateau": lambda o: lr_scheduler.ReduceLROnPlateau(o, patience=0),
    "SequentialLR": lambda o: lr_scheduler.SequentialLR(o, [lr_scheduler.LinearLR(o), lr_scheduler.StepLR(o, 1)], [3]),
    "StepLR": lambda o: lr_scheduler.StepLR(o, 2),
    "SWALR": lambda o: torch.optim.swa_utils.SWALR(o, swa_lr=1e-3, anneal_epochs=3),
}
TRANSFORMERS_ARGUMENTS = {
    "cosine_with_min_lr": {"min_lr": 1e-4},
    "cosine_warmup_with_min_lr": {"min_lr": 1e-4},
    "greedy": {"patience": 0, "min_lr": 1e-5},
    "reduce_lr_on_plateau": {"patience": 0},
    "warmup_stable_decay": {"num_decay_steps": 2},
}
each_cycle = pytest.mark.parametrize("schedule", CYCLES.values(), ids=CYCLES)


def scheduled(optimizer, params, scheduler, steps=range(STEPS)):
    """Trains, and returns the settings of all groups in each step."""
    settings = []
    needs_a_loss = type(scheduler).__name__ in ("ReduceLROnPlateau", "GreedyLR")
    for step in steps:
        settings.append([dict(group) for group in optimizer.param_groups])
        train(optimizer, params, [step])
        scheduler.step(*([1.0 + step] if needs_a_loss else []))
    return settings


def assert_acts_as_on_adamw(make, schedule):
    """Compares with an optimizer that is given the rates and momenta of a scheduled AdamW by hand."""
    params, by_hand, of_adamw = (parameters(shapes=SHAPES) for _ in range(3))
    optimizer, expected = make(groups(params)), make(groups(by_hand))
    matrices, rest = expected.param_groups
    momentum = matrices["momentum"] if make.func is Muon else matrices["betas"][0]
    adamw = torch.optim.AdamW(
        [{"params": of_adamw[:1]}, {"params": of_adamw[1:], "lr": rest["lr"], "betas": rest["betas"]}],
        lr=matrices["lr"],
        betas=(momentum, 0.95),
        weight_decay=rest["weight_decay"],
    )
    scheduled(optimizer, params, schedule(optimizer))
    for step, settings in enumerate(scheduled(adamw, of_adamw, schedule(adamw))):
        for group, theirs in zip(expected.param_groups, settings, strict=True):
            group["lr"] = theirs["lr"]
            group.update({"betas": theirs["betas"]} if "betas" in group else {"momentum": theirs["betas"][0]})
        train(expected, by_hand, [step])
    assert torch.equal(params[0], by_hand[0])
    assert torch.equal(params[1], of_adamw[1])


@each_optimizer
@pytest.mark.parametrize("schedule", TORCHS.values(), ids=TORCHS)
def test_a_scheduler_of_torch_acts_as_on_adamw(make, schedule):
    assert_acts_as_on_adamw(make, schedule)


@each_optimizer
def test_every_scheduler_of_transformers_acts_as_on_adamw(make):
    transformers = pytest.importorskip("transformers")
    for kind in transformers.SchedulerType:
        lengths = {"num_warmup_steps": 2, "num_training_steps": STEPS}
        arguments = TRANSFORMERS_ARGUMENTS.get(kind.value)
        assert_acts_as_on_adamw(make, partial(transformers.get_scheduler, kind, **lengths, scheduler_specific_kwargs=arguments))


@each_optimizer
@each_cycle
def test_a_cycle_resumes_bitwise(make, schedule):
    straight, resumed = parameters(shapes=SHAPES), parameters(shapes=SHAPES)
    whole, first, second = make(groups(straight)), make(groups(resumed)), make(groups(resumed))
    scheduled(whole, straight, schedule(whole))
    before, after = schedule(first), schedule(second)
    scheduled(first, resumed, before, range(2))
    second.load_state_dict(saved(first))
    after.load_state_dict(before.state_dict())
    scheduled(second, resumed, after, range(2, STEPS))
    assert all(map(torch.equal, straight, resumed))


@each_optimizer
def test_a_scheduler_may_begin_later_from_rates_that_the_groups_were_given(make):
    optimizer = make([group | {"initial_lr": 0.5} for group in groups(parameters(shapes=SHAPES))])
    lr_scheduler.LambdaLR(optimizer, lambda step: 1 / step, last_epoch=3)
    assert [group["lr"] for group in optimizer.param_groups] == [0.125, 0.125]


@each_optimizer
def test_defaults_are_the_settings_of_matrices_and_stay_out_of_groups_of_adamw(make):
    optimizer = make(groups(parameters(shapes=SHAPES)), lr=0.25, weight_decay=0.5)
    optimizer.add_param_group({"params": parameters(shapes=[(3,)]), "algorithm": "adamw"})
    assert (optimizer.defaults["lr"], optimizer.defaults["weight_decay"]) == (0.25, 0.5)
    for group in saved(optimizer)["param_groups"][1:]:
        assert set(group) == {"params", "role", "algorithm", "lr", "betas", "weight_decay"}


def test_a_loop_that_sets_muons_momentum_in_all_groups_leaves_adamw_alone():
    plain, warmed = parameters(shapes=SHAPES), parameters(shapes=SHAPES)
    optimizer = OPTIMIZERS["muon"](groups(warmed))
    for group in optimizer.param_groups:
        group["momentum"] = 0.5
    train(optimizer, warmed)
    train(OPTIMIZERS["muon"](groups(plain)), plain)
    assert not torch.equal(warmed[0], plain[0])
    assert torch.equal(warmed[1], plain[1])


def cycled_under_zero1(world, config):
    """Returns the weights after a cycle with a whole optimizer, and with one whose state is divided."""
    from disttrain.driver.optimizers.zero import ZeroOptimizer  # takes half a second to import

    found = []
    for divide in (lambda optimizer: optimizer, partial(ZeroOptimizer, lane=world)):
        module = torch.nn.ParameterList(parameters())
        optimizer = divide(config.build(module))
        assert optimizer.defaults["lr"] == config.lr
        scheduled(optimizer, list(module), CYCLES["OneCycleLR"](optimizer))
        found.append(torch.cat([p.detach().flatten() for p in module]))
    return found


@pytest.mark.parametrize("config", [AdamWConfig(), SGDConfig()], ids=["adamw", "sgd"])
def test_a_cycle_reaches_an_optimizer_under_zero1(workers, config):
    for whole, divided in workers(2, cycled_under_zero1, config):
        assert torch.equal(whole, divided)
