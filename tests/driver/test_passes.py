"""However a loop accumulates, a gradient is rounded once, and what the loop discards stays discarded."""

from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from hypothesis import HealthCheck, Phase, example, given, settings, strategies as st
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.routes.ddp import earlier_means
from disttrain.routes.hybrid.added_gradients import AddedGradients
from tests.driver.loops import results_of, slow_after
from tests.driver.passes import (
    CHANGES,
    DISCARDS,
    EXACT,
    IN_ONE_WORKER,
    IN_PARTS,
    QUANTIZED,
    WIDTH,
    Loop,
    Model,
    Pass,
    error_of,
)

results = results_of(2)
DOORS = ["attach", "hook"]
LAYOUTS = ["ddp", "hybrid", "full"]


def errors_by_passes(layout, door, strategy="quantized", marks=(False,), **options):
    """Returns the error after 1 and 32 passes, and the gradients."""
    errors, gradients = [], []
    for count in (1, 32):
        passes = [Pass(marks[number % len(marks)]) for number in range(count - 1)] + [Pass()]
        with Loop(layout, {"strategy": strategy}, door, **options) as ours:
            gradients.append(ours.step(passes))
        errors.append(error_of(gradients[-1], Loop(layout, **options).step(passes)))
    return errors, torch.stack(gradients)


@pytest.mark.parametrize("door", DOORS)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_many_passes_are_as_exact_as_one(results, layout, door):
    ((one, many), first), (_, second) = results(errors_by_passes, layout, door)
    assert 0 < many < 1.1 * one
    assert torch.equal(first, second)


def with_options(name):
    options = {
        "bucket views": {"gradient_as_bucket_view": True, "bucket_cap_mb": 0.01},
        "a static graph": {"static_graph": True},
        "no_sync() in every other pass": {"marks": (False, True)},
    }
    return errors_by_passes("ddp", "attach", "quantized" if name in options else name, **options.get(name, {}))


@pytest.mark.parametrize(
    "name", slow_after(3, ["bucket views", "no_sync() in every other pass", "econtrol", "a static graph", "ef21", "ddp_cast"])
)
def test_that_holds_with_ddps_options_and_with_error_feedback(results, name):
    ((one, many), first), (_, second) = results(with_options, name)
    assert 0 < many < 1.3 * one
    assert torch.equal(first, second)


def with_a_layer_that_ddp_does_not_know():
    """It is frozen when DDP is built, and trained later."""

    def gradient(settings):
        loop = Loop("ddp")
        if settings:
            loop.module = Model()
            loop.module.body.requires_grad_(False)
            loop.model = DistributedDataParallel(loop.module)
            loop.module.body.requires_grad_(True)
            loop.optimizer = torch.optim.SGD(loop.model.parameters(), lr=0.01)
            loop.attach("attach", **settings)
        with loop:
            return loop.step([Pass()] * 32)[: WIDTH * WIDTH]

    return error_of(gradient(QUANTIZED), gradient(None))


def test_that_holds_for_parameters_that_are_in_no_bucket(results):
    assert 0 < results(with_a_layer_that_ddp_does_not_know)[0] < 0.06


def scaled(door, scales):
    """The first step overflows. Workers with unequal scales exchange unscaled gradients."""
    scale = scales[dist.get_rank()]
    scaler = torch.amp.GradScaler("cpu", init_scale=scale)
    exact = Loop("ddp")
    with Loop("ddp", QUANTIZED | {"scaler": scaler}, door) as loop:
        for factor in (torch.inf, 1.0):
            scaler.scale(torch.ones(()))
            loop.backward([Pass(factor=factor * scaler.get_scale(), seed=seed) for seed in range(32)])
            scaler.unscale_(loop.optimizer)
            gradient = loop.gradient()
            scaler.step(loop.optimizer)
            scaler.update()
            loop.optimizer.zero_grad(set_to_none=False)
    assert scaler.get_scale() == scale / 2
    return error_of(gradient, exact.step([Pass(seed=seed) for seed in range(32)])), gradient


@pytest.mark.parametrize(("door", "scales"), [("hook", (1024.0, 1024.0)), ("attach", (1024.0, 64.0))])
def test_that_holds_with_a_grad_scaler(results, door, scales):
    (one, _), _ = results(errors_by_passes, "ddp", door)[0]
    (error, first), (_, second) = results(scaled, door, scales)
    assert error < 1.1 * one
    assert torch.equal(first, second)


def joined(door):
    """The second worker ends in the middle of the first one's second step."""

    def trained(settings):
        with Loop("ddp", settings, door) as loop, loop.model.join():
            loop.step([Pass()] * 3)
            if dist.get_rank() == 1:
                return loop.backward([Pass()] * 2)
            return torch.stack([loop.step([Pass()] * 4) for _ in range(2)])

    return trained(EXACT), trained(None)


@pytest.mark.parametrize("door", DOORS)
def test_in_join_the_passes_add_up_as_under_torch(results, door):
    torch.testing.assert_close(*results(joined, door)[0])


# --- discarded and changed gradients -----------------------------------------------------------------------------------------


def after_discards(layout, door):
    """Under torch's own hybrid sharding, zero_grad() does not reach a marked pass."""
    good = [Pass(layout != "hybrid", seed=1), Pass(seed=2)]
    beginnings = [[False]] if layout == "hybrid" else [[False], [True], [False, True]]
    with Loop(layout, QUANTIZED, door) as loop:
        loop.backward(good)
        expected = loop.gradient()
        for how in DISCARDS:
            for marks in beginnings:
                for factor in (1e4, torch.nan):
                    loop.optimizer.zero_grad()
                    bad = [Pass(is_marked, factor=factor) for is_marked in marks]
                    loop.backward([*bad[:-1], bad[-1]._replace(then=how), *good])
                    assert torch.equal(loop.gradient(), expected), (how, marks, factor)
        loop.optimizer.step()


@pytest.mark.parametrize(("layout", "door"), slow_after(3, [(layout, door) for door in DOORS for layout in LAYOUTS]))
def test_a_discarded_pass_leaves_no_trace(results, layout, door):
    results(after_discards, layout, door)


def with_error_feedback(layout, strategy):
    """Returns the errors after a discarded pass of the usual size, a spike and a NaN."""

    def gradient(settings, factor):
        with Loop(layout, settings, "hook") as loop:
            loop.backward([Pass(), Pass(then="None")])  # they show the usual size
            return loop.step([Pass(layout == "full", "zero_", factor), Pass(), Pass()])

    return [error_of(gradient({"strategy": strategy}, factor), gradient(None, factor)) for factor in (1.0, 1e4, torch.nan)]


@pytest.mark.parametrize(
    ("layout", "strategy"), slow_after(1, [(each, name) for each in LAYOUTS for name in ("econtrol", "ef21")])
)
def test_error_feedback_does_not_bring_a_discarded_spike_back(results, layout, strategy):
    usual, *others = results(with_error_feedback, layout, strategy)[0]
    assert usual < 0.4, "two bits"
    assert all(error < 1.3 * usual for error in others)


def with_a_step_after_a_discard():
    with Loop("full", QUANTIZED) as loop:
        assert not loop.step([Pass(True, "zero_")], set_to_none=False).any()
        found = loop.step([Pass(True, seed=1), Pass(seed=2)])
    with Loop("full", QUANTIZED) as loop:
        assert torch.equal(found, loop.step([Pass(True, seed=1), Pass(seed=2)]))


def test_a_full_shard_may_step_after_it_has_zeroed_a_marked_pass(results):
    results(with_a_step_after_a_discard)


def changed_between_marked_passes(layout):
    for how in CHANGES:
        with Loop(layout, QUANTIZED) as loop:
            if layout == "hybrid":  # as Lightning tells the driver, and not FSDP
                loop.exchange.attached.accumulates = lambda: True
            loop.backward([Pass(layout == "full", how)])
            with pytest.raises(UserError, match="change them only after the last pass"):
                loop.backward([Pass()])


@pytest.mark.parametrize("layout", ["full", "hybrid"])
def test_a_change_of_gradients_that_lack_the_other_hosts_part_is_refused(results, layout):
    results(changed_between_marked_passes, layout)


@st.composite
def steps_of(draw, layout):
    """Draws two steps that torch can make, and that are not refused."""
    must_use_all = False

    def one_pass(is_last):
        nonlocal must_use_all
        is_marked = not is_last and draw(st.booleans())
        writes = [*DISCARDS, *IN_PARTS] + [*CHANGES] * (layout == "ddp" or not is_marked) + [*IN_ONE_WORKER] * (layout == "ddp")
        if is_last or (is_marked and layout == "hybrid"):
            writes = [None]
        then = draw(st.none() | st.sampled_from(writes))
        experts = [(0, 1), (0,), (1,), ()] if layout == "ddp" and not must_use_all else [(0, 1)]
        must_use_all = is_marked and (must_use_all or "None" in str(then))  # DDP expects what it has seen under no_sync()
        return Pass(is_marked, then, experts=draw(st.sampled_from(experts)))

    return tuple(tuple(one_pass(left == 1) for left in range(draw(st.integers(1, 5)), 0, -1)) for _ in range(2))


def three_ways(layout, steps, door, sets_to_none, has_views):
    options = {"find_unused_parameters": True, "gradient_as_bucket_view": has_views} if layout == "ddp" else {}
    found = []
    for strategy in (None, EXACT, QUANTIZED):
        with Loop(layout, strategy, door, **options) as loop:
            found.append(torch.stack([loop.step(passes, sets_to_none) for passes in steps]))
    return found


MIXED = ((Pass(), Pass(True, "zeros in one worker", experts=(1,)), Pass(experts=())), (Pass(then="None in one worker"), Pass()))


@settings(max_examples=60, suppress_health_check=list(HealthCheck), phases=[Phase.explicit, Phase.generate])
@given(
    case=st.sampled_from(LAYOUTS).flatmap(lambda layout: st.tuples(st.just(layout), steps_of(layout))),
    door=st.sampled_from(DOORS),
    sets_to_none=st.booleans(),
    has_views=st.booleans(),
)
@example(("ddp", MIXED), "hook", False, True)
@example(("ddp", ((Pass(then="doubles in one worker"), Pass(then="clips"), Pass()),)), "attach", True, False)
@example(("hybrid", ((Pass(then="clips"), Pass(True), Pass(then="None in one layer"), Pass()),)), "attach", True, False)
@example(("full", ((Pass(then="clips"), Pass(True, "None in one layer"), Pass()),)), "hook", True, False)
def test_drawn_passes_add_up_as_under_torch_and_alike_in_all_workers(results, case, door, sets_to_none, has_views):
    first, second = results(three_ways, *case, door, sets_to_none, has_views)
    theirs, exact, quantized = first
    torch.testing.assert_close(exact, theirs, rtol=1e-4, atol=1e-5)
    assert error_of(quantized, theirs) < 0.25
    assert torch.equal(exact, second[1])
    assert torch.equal(quantized, second[2])


# --- what it costs -----------------------------------------------------------------------------------------------------------


def passes_with_a_copy(layout, door):
    """Returns for some loops the number of passes in three steps that have needed a second set of gradients."""
    if layout == "ddp":
        copying = patch.object(earlier_means, "_copies_of", side_effect=earlier_means._copies_of)
    else:
        original = AddedGradients.add_up
        copying = patch.object(AddedGradients, "add_up", lambda added: (added and copies.append(1), original(added)))

    def count(passes, set_to_none=False, overflows=False):
        copies.clear()
        with Loop(layout, QUANTIZED, door) as loop, copying as mock:
            for _ in range(3):
                if overflows:
                    loop.backward([Pass(factor=torch.inf, then="zero_")])
                loop.step(passes, set_to_none)
            return mock.call_count if layout == "ddp" else len(copies)

    copies = []
    assert count([Pass()]) == 0
    assert count([Pass(True), Pass(True), Pass()]) == 0
    assert count([Pass(then="None"), Pass()]) == 0
    assert layout != "ddp" or count([Pass()], overflows=True) == 0
    assert count([Pass()] * 3) == 3 * 2


@pytest.mark.parametrize("door", DOORS)
@pytest.mark.parametrize("layout", ["ddp", "hybrid"])
def test_only_passes_that_add_to_a_mean_need_more_memory(results, layout, door):
    results(passes_with_a_copy, layout, door)


def with_two_cadences():
    """The head steps after every pass, and the others after 32."""

    def trained(settings):
        with Loop("ddp", settings, "hook") as loop:
            head = torch.optim.SGD(loop.module.head.parameters(), lr=0.0)
            others = torch.optim.SGD([*loop.module.body.parameters(), *loop.module.expert.parameters()], lr=0.0)
            for _ in range(2):
                others.zero_grad()
                for _ in range(32):
                    loop.backward([Pass()])
                    head.step()
                    head.zero_grad()
                others.step()
            return loop.gradient()

    return error_of(trained(QUANTIZED), trained(None))


def test_a_step_of_some_parameters_leaves_the_others_accumulating(results):
    (one, _), _ = results(errors_by_passes, "ddp", "hook")[0]
    assert results(with_two_cadences)[0] < 1.1 * one


def with_unlike_steps(kind, door):
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    personal = torch.nn.Parameter(torch.ones(64))
    own_optimizer = torch.optim.SGD([personal], 0.1)
    scaler = torch.amp.GradScaler("cpu", enabled=kind == "overflow")
    if door == "hook":
        model.register_comm_hook(disttrain.CommHookState(model, scaler=scaler), disttrain.comm_hook)
    exchange = door == "attach" and disttrain.attach(model, optimizer, "quantized", scaler=scaler)
    for step in range(6):
        overflows = (kind, step, dist.get_rank()) == ("overflow", 0, 1)
        scaler.scale((model(torch.randn(4, 64)) * personal).square().mean() * (1e38 if overflows else 1)).backward()
        if kind == "overflow" or dist.get_rank() == 0:
            scaler.step(optimizer)
        scaler.step(own_optimizer)
        scaler.update()
        if kind == "worker 0 steps":
            for parameter in model.parameters():
                dist.broadcast(parameter.data, 0)
        optimizer.zero_grad()
        own_optimizer.zero_grad()
    if exchange:
        exchange.finish()
    return model.module.weight.detach()


@pytest.mark.parametrize(("kind", "door"), [("overflow", "hook"), ("overflow", "attach"), ("worker 0 steps", "hook")])
def test_workers_whose_optimizers_step_differently_make_the_same_collectives(results, kind, door):
    assert torch.equal(*results(with_unlike_steps, kind, door))
