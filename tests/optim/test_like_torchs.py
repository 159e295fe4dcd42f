"""What torch's own tests ask of every torch optimizer, and other files here do not: copies, hooks, groups, and all schedulers."""

import copy
import pickle

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from tests.optim.contract import each_optimizer, everything, give_gradients, groups, parameters, same, saved, train

SCHEDULERS = {
    "constant": lambda o: lr_scheduler.ConstantLR(o, factor=0.4, total_iters=4),
    "cosine": lambda o: lr_scheduler.CosineAnnealingLR(o, T_max=4),
    "cyclic": lambda o: lr_scheduler.CyclicLR(o, 1e-4, 1e-2, step_size_up=3, cycle_momentum=False),
    "exponential": lambda o: lr_scheduler.ExponentialLR(o, gamma=0.9),
    "linear": lambda o: lr_scheduler.LinearLR(o, start_factor=0.4, total_iters=4),
    "multi step": lambda o: lr_scheduler.MultiStepLR(o, [2, 4], gamma=0.9),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 1e-2, total_steps=10, cycle_momentum=False),
    "plateau": lambda o: lr_scheduler.ReduceLROnPlateau(o, patience=0),
    "polynomial": lambda o: lr_scheduler.PolynomialLR(o, total_iters=4, power=0.9),
    "restarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, T_0=2),
    "sequence": lambda o: lr_scheduler.SequentialLR(o, [lr_scheduler.LinearLR(o), lr_scheduler.StepLR(o, 1)], [3]),
    "averaging": lambda o: torch.optim.swa_utils.SWALR(o, swa_lr=1e-3, anneal_epochs=3),
}


def rates(optimizer, params, scheduler):
    """The learning rates of each step, of all groups."""
    found = []
    for step in range(6):
        give_gradients(params, step)
        optimizer.step()
        scheduler.step(*([1.0] if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau) else []))
        found.append([float(group["lr"]) for group in optimizer.param_groups])
    return found


@each_optimizer
@pytest.mark.parametrize("schedule", SCHEDULERS.values(), ids=SCHEDULERS)
def test_a_scheduler_sets_the_rates_that_it_would_set_for_adamw(make, schedule):
    params, others = parameters(), parameters()
    ours = make(groups(params))
    theirs = torch.optim.AdamW([{"params": group["params"], "lr": group["lr"]} for group in make(groups(others)).param_groups])
    assert rates(ours, params, schedule(ours)) == rates(theirs, others, schedule(theirs))


@each_optimizer
def test_a_pickled_copy_continues_alike_and_so_does_one_with_names(make):
    params = parameters()
    optimizer = make(groups(params))
    train(optimizer, params, range(2))
    copied, copied_params = pickle.loads(pickle.dumps((optimizer, params)))
    assert {key for key in vars(copied) if key[0] != "_"} == {key for key in vars(optimizer) if key[0] != "_"}
    named_params = [nn.Parameter(p.detach().clone()) for p in params]
    named = make([group | {"params": [(f"p{id(p)}", p) for p in group["params"]]} for group in groups(named_params)])
    named.load_state_dict(saved(optimizer))
    expected = train(optimizer, params, range(2, 5))
    assert all(map(torch.equal, train(copied, copied_params, range(2, 5)), expected))
    assert all(map(torch.equal, train(named, named_params, range(2, 5)), expected))
    assert "lr" in repr(named)


@each_optimizer
def test_a_group_that_is_added_later_steps_as_in_an_optimizer_of_its_own(make):
    first, second = parameters(shapes=[(6, 8), (7,)]), parameters(shapes=[(6, 8), (5,)], seed=9)
    alone = copy.deepcopy(second)
    optimizer = make(groups(first))
    train(optimizer, first, range(3))
    for group in groups(second):
        optimizer.add_param_group(group)
    assert all(map(torch.equal, train(optimizer, second), train(make(groups(alone)), alone)))


@each_optimizer
def test_hooks_run_around_every_step_in_torchs_order_until_they_are_removed(make):
    params, seen = parameters(), []
    optimizer = make(groups(params))
    hooks = [
        register_optimizer_step_post_hook(lambda *_: seen.append("all, after")),
        register_optimizer_step_pre_hook(lambda *_: seen.append("all, before")),
        optimizer.register_step_post_hook(lambda *_: seen.append("after")),
        optimizer.register_step_pre_hook(lambda *_: seen.append("before")),
    ]
    train(optimizer, params, range(1))
    for hook in hooks:
        hook.remove()
    train(optimizer, params, range(1))
    assert seen == ["all, before", "before", "after", "all, after"]


@each_optimizer
def test_hooks_may_change_what_is_saved(make):
    params = parameters()
    optimizer = make(groups(params))
    optimizer.register_state_dict_pre_hook(lambda each: each.param_groups[0].update(note="seen"))
    optimizer.register_state_dict_post_hook(lambda _, state_dict: state_dict | {"version": 3})
    state_dict = optimizer.state_dict()
    assert (state_dict["param_groups"][0]["note"], state_dict["version"]) == ("seen", 3)
    before = everything(optimizer, params)
    optimizer.load_state_dict(state_dict)
    assert same(everything(optimizer, params), before)


@each_optimizer
def test_an_empty_vector_and_a_number_are_stepped_with_the_rest(make):
    params = parameters(shapes=[(6, 8), (0,), ()])
    before = params[2].item()
    train(make(groups(params)), params)
    assert params[2].isfinite()
    assert params[2].item() != before


@each_optimizer
@pytest.mark.parametrize("option", ["maximize", "foreach", "capturable", "differentiable", "fused"])
def test_an_option_that_only_torchs_have_is_refused_by_name(make, option):
    with pytest.raises(TypeError, match=option):
        make(parameters(shapes=[(6, 8)]), **{option: True})
