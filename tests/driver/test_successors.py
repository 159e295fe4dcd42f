"""The strategy follows whichever optimizer steps the model, or the run stops with the cause."""

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from tests.driver.loops import ROUNDS, adamw, all_equal, flat, loss, results_of, slow_after, small_model, started, train

results = results_of(2)
SETTINGS = {"co2": ROUNDS, "gossip": ROUNDS, "thin_link": ROUNDS, "quantized": {}, "ddp_cast": {"delay": 1, "delay_after": 3}}


def begun(name, optimizer=adamw):
    model = DistributedDataParallel(small_model())
    optimizer = optimizer(model.parameters())
    return model, optimizer, disttrain.attach(model, optimizer, name, **SETTINGS[name])


def in_two_stages(name, builds_an_optimizer):
    model, optimizer, exchange = begun(name)
    other = nn.Linear(8, 4)
    train(model, optimizer, range(3))
    train(other, adamw(other.parameters()), range(10))
    if builds_an_optimizer:
        optimizer = adamw(model.parameters())
    else:
        optimizer.state.clear()
    train(model, optimizer, range(3, 14))
    return flat(exchange.finish()), exchange.step


@pytest.mark.parametrize("name", slow_after(2, ["co2", "quantized", "gossip", "thin_link", "ddp_cast"]))
def test_a_new_optimizer_trains_as_the_first_would_without_its_state(results, name):
    workers = results(in_two_stages, name, True) + results(in_two_stages, name, False)
    assert all_equal(weights for weights, _ in workers)
    assert {steps for _, steps in workers} == {14}


class SAM(torch.optim.Optimizer):
    """Sharpness-aware minimization, with the interface of its usual implementation."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.base_optimizer = adamw(self.param_groups)
        self.param_groups = self.base_optimizer.param_groups

    @torch.no_grad()
    def first_step(self):
        for each in self.param_groups[0]["params"]:
            self.state[each]["old_p"] = each.data.clone()
            each.add_(each.grad, alpha=0.05)
        self.zero_grad()

    @torch.no_grad()
    def second_step(self):
        for each in self.param_groups[0]["params"]:
            each.data = self.state[each]["old_p"]
        self.base_optimizer.step()
        self.zero_grad()

    def step(self, closure):
        self.first_step()
        closure()
        self.second_step()


def with_sam(how):
    model = DistributedDataParallel(small_model())
    sam = SAM(model.parameters())
    exchange = disttrain.attach(model, sam.base_optimizer if how == "given the base" else sam, "co2", **ROUNDS)
    for step in range(10):
        loss(model, step).backward()
        if how == "closure":
            sam.step(lambda step=step: loss(model, step).backward())
        else:
            sam.first_step()
            loss(model, step).backward()
            sam.second_step()
    return flat(exchange.finish()), exchange.step


def test_sams_two_steps_are_one(results):
    workers = [each for how in ("given the base", "two steps", "closure") for each in results(with_sam, how)]
    assert all_equal(weights for weights, _ in workers)
    assert {steps for _, steps in workers} == {10}


class Halfway(torch.optim.Optimizer):
    """A wrapper that goes back half way to its slow weights after each step of the inner optimizer."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.optimizer = adamw(self.param_groups[0]["params"])

    @torch.no_grad()
    def step(self):
        slow = {each: self.state[each].setdefault("slow", each.clone()) for each in self.param_groups[0]["params"]}
        self.optimizer.step()
        for fast, copy in slow.items():
            fast.copy_(copy.lerp_(fast, 0.5))


def with_a_wrapper(is_new):
    model, optimizer, exchange = begun("co2", adamw if is_new else Halfway)
    train(model, Halfway(model.parameters()) if is_new else optimizer, range(10))
    return flat(exchange.finish())


def test_the_copies_in_a_new_optimizers_wrapper_follow_the_rounds(results):
    assert all_equal(results(with_a_wrapper, True) + results(with_a_wrapper, False))


def with_a_companion():
    model = DistributedDataParallel(small_model())
    first, second = (adamw(layer.parameters()) for layer in model.module[::2])
    exchange = disttrain.attach(model, first, "co2", **ROUNDS)
    for step in range(6):
        train(model, first, [step])
        second.step()
    together = exchange.step
    train(model, second, range(6, 12))
    return flat(exchange.finish()), together, exchange.step


def test_an_optimizer_of_other_parameters_is_followed_once_it_steps_alone(results):
    workers = results(with_a_companion)
    assert all_equal(weights for weights, *_ in workers)
    assert [steps for _, *steps in workers] == [[6, 12]] * 2


def mistake(kind):
    module = small_model()
    module[0].requires_grad_(kind != "unfrozen")
    model = DistributedDataParallel(module)
    first, last = (adamw(layer.parameters()) for layer in module[::2])
    name = {"part of a list": "co2", "beside a delay": "ddp_cast", "unfrozen": "quantized"}[kind]
    disttrain.attach(model, [first, last] if kind == "part of a list" else last, name, **SETTINGS[name])
    loss(model, 0).backward()
    last.step()
    if kind == "part of a list":
        first.step()
    module.requires_grad_()
    with pytest.raises(UserError) as error:
        train(model, adamw(module[0].parameters() if kind != "unfrozen" else module.parameters()), [1])
    return str(error.value)


@pytest.mark.new_processes
@pytest.mark.parametrize(
    ("kind", "cure"),
    slow_after(
        0, [("part of a list", "with the new list"), ("beside a delay", "a list of both"), ("unfrozen", "add_param_group")]
    ),
)
def test_what_cannot_be_followed_stops_the_run(workers, kind, cure):
    assert all(cure in message for message in workers(2, _in_a_world, kind))


def _in_a_world(world, kind):
    return mistake(kind)


def in_a_run(directory):
    run, module = started(directory, "strategy.name=co2", f"run.directory={directory}/run"), small_model()
    model, _ = run.prepare(module)
    with pytest.raises(UserError, match=r"8 times in a row.*build no new one"):
        train(model, adamw(model.parameters()), range(8))
    run.finish()


def test_a_run_stops_because_its_schedule_and_checkpoints_belong_to_one_optimizer(launched, tmp_path):
    launched(2, in_a_run, tmp_path)
