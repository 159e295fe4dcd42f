"""What torch's own tests ask of every torch optimizer, and other files here do not: copies, hooks and groups."""

import copy
import pickle

import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from tests.optim.contract import each_optimizer, everything, groups, parameters, same, saved, train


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
