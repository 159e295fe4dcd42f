"""The passes of a step: what a loop discards stays discarded, nothing is lost, and each gradient is rounded once."""

from functools import partial
from unittest.mock import patch

import pytest
import torch

import disttrain
from disttrain.core.errors import UserError
from tests.routes.deepspeed.with_deepspeed.loops import IN_FLOAT32, OFFLOAD, ZeroHabits, ZeroLoop, connect, engine_of
from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed
from tests.routes.full_shard.loops import EXACT, QUANTIZED

PASSES = 3
SPIKE = 30
utils = deepspeed.utils


def distance(ours, expected):
    return float((ours - expected).norm() / expected.norm())


def unclipped(stage, precision="fp32", passes=PASSES, zero=(), others=()):
    """The blocks' parameters divide among the processes, as ``safe_set_full_grad`` needs it under ZeRO-3."""
    return ZeroHabits(stage, precision, 48, passes, zero=zero, others=(("gradient_clipping", 0.0), *others))


# --- discarding --------------------------------------------------------------------------------------------------------------


def scale_the_full_gradients(factor, engine):
    for parameter in engine.module.blocks.parameters():
        utils.safe_set_full_grad(parameter, factor * utils.safe_get_full_grad(parameter))


def zero_the_full_gradients(engine):
    for parameter in engine.module.blocks.parameters():
        utils.safe_set_full_grad(parameter, torch.zeros(getattr(parameter, "ds_shape", parameter.shape)))


def remove_deepspeeds_sums(engine):
    """ZeRO-2 has no other way to discard a pass."""
    engine.optimizer.averaged_gradients.clear()
    getattr(engine.optimizer, "all_grad_tensors", {}).clear()


ZERO_GRADS = {
    "the engine": lambda engine: engine.zero_grad(),
    "the model, in place": lambda engine: engine.module.zero_grad(set_to_none=False),
    "the inner optimizer": lambda engine: engine.basic_optimizer.zero_grad(),
    "the optimizer": lambda engine: engine.optimizer.zero_grad(),
    "the optimizer, in place": lambda engine: engine.optimizer.zero_grad(set_to_none=False),
}
OF_FULL_GRADIENTS = {"set": zero_the_full_gradients, "halved": partial(scale_the_full_gradients, 0.5)}
WAYS = ZERO_GRADS | OF_FULL_GRADIENTS | {"removed": remove_deepspeeds_sums}


def update_after(way, settings, habits):
    """A step's first pass is a spike. Returns None if DeepSpeed has no gradients to show before the last."""
    loop = ZeroLoop(settings, habits)
    first = loop.flat_masters()
    loop.engine.backward(SPIKE * loop.loss(0))
    if way in OF_FULL_GRADIENTS and habits.stage == 2 and not any(loop.engine.optimizer.averaged_gradients.values()):
        return None
    WAYS[way](loop.engine)
    loop.engine.step()
    for number in range(1, PASSES):
        loop.a_pass(0, number)
        loop.engine.step()
    return loop.flat_masters() - first


def distances_after(world, habits, ways):
    connect(1 if world.size == 2 else 2)
    pairs = {way: [update_after(way, settings, habits) for settings in (EXACT, None)] for way in ways}
    return {way: distance(ours, alone) for way, (ours, alone) in pairs.items() if alone is not None}


@pytest.mark.parametrize(
    ("processes", "habits", "ways"),
    [
        (2, unclipped(1), ["the engine", "the optimizer, in place"]),
        (2, unclipped(2), ["the optimizer", "removed"]),
        (4, unclipped(2, "bf16", others=(IN_FLOAT32,)), ["the engine", *OF_FULL_GRADIENTS]),
        (2, unclipped(3), ["the engine", "the optimizer, in place", *OF_FULL_GRADIENTS]),
        *[
            pytest.param(4, unclipped(stage, precision, others=others), list(WAYS), marks=pytest.mark.slow)
            for stage, others in [(1, ()), (2, ()), (2, (IN_FLOAT32,)), (3, ())]
            for precision in ("bf16", "fp16")
        ],
    ],
)
def test_what_a_loop_discards_between_passes_stays_discarded_as_under_deepspeed_alone(workers, processes, habits, ways):
    habits = habits._replace(others=(*habits.others, ("fp16", {"enabled": habits.precision == "fp16", "loss_scale": 1})))
    for distances in workers(processes, distances_after, habits, ways):
        assert distances
        assert max(distances.values()) < 0.02, distances


def after_a_discarded_step(world):
    connect(1)
    updates = []
    for settings in ({"strategy": "ef21"}, None):
        loop = ZeroLoop(settings, unclipped(3, passes=1))
        first = loop.flat_masters()
        loop.engine.backward(1000 * loop.loss(7))
        loop.engine.optimizer.zero_grad()
        updates.append(loop.train(1).flat_masters() - first)
    return distance(*updates)


def test_error_feedback_does_not_bring_a_discarded_gradient_back(workers):
    assert max(workers(2, after_a_discarded_step)) < 0.15


def with_other_writes(world):
    def set_a_shard(loop):
        utils.safe_set_local_grad(loop.model.first.weight, torch.zeros_like(loop.model.first.weight.ds_tensor))

    def zero_in_place(loop):
        optimizer = loop.engine.optimizer
        (optimizer.averaged_gradients.get(0) or optimizer.all_grad_tensors[0])[0].zero_()
        loop.a_pass(0, 1)

    connect(1)
    for stage, write in [(3, set_a_shard), (3, zero_in_place), (2, zero_in_place)]:
        loop = ZeroLoop(QUANTIZED, unclipped(stage))
        loop.a_pass(0, 0)
        loop.engine.step()
        with pytest.raises(UserError, match="change them after the step's last pass"):
            write(loop)
    loop = ZeroLoop(QUANTIZED, unclipped(3, passes=2))
    loop.a_pass(0, 0)
    loop.engine.step()
    loop.a_pass(0, 1)
    set_a_shard(loop)
    assert not utils.safe_get_full_grad(loop.model.first.weight).any()


def test_a_write_that_cannot_reach_the_other_hosts_sums_is_refused(workers):
    workers(2, with_other_writes)


def after_an_error_in_backward(world):
    def run_out_of_memory(_):
        raise MemoryError

    connect(1)
    for settings, error, words in [(None, AssertionError, "already been reduced"), (QUANTIZED, UserError, "not reached its end")]:
        loop = ZeroLoop(settings, unclipped(2, passes=1))
        with loop.model.first.weight.register_hook(run_out_of_memory), pytest.raises(MemoryError):
            loop.a_pass(0, 0)
        loop.engine.zero_grad()
        with pytest.raises(error, match=words):
            loop.a_pass(0, 0)


def test_half_a_pass_that_deepspeed_cannot_discard_does_not_get_into_a_step(workers):
    workers(2, after_an_error_in_backward)


def with_a_late_boundary(world, stage):
    connect(2)
    ends = []
    for settings in (None, EXACT)[stage < 3 :]:
        loop = ZeroLoop(settings, ZeroHabits(stage, "fp32", passes=2))
        loop.engine.set_gradient_accumulation_boundary(False)
        loop.a_pass(0, 0)
        loop.engine.optimizer.zero_grad()
        loop.a_pass(0, 1)
        loop.engine.set_gradient_accumulation_boundary(True)
        try:
            loop.engine.step()
        except UserError as error:
            return str(error)
        ends.append(loop.masters())
    torch.testing.assert_close(*ends)
    return ""


def test_no_step_lacks_the_other_hosts_sums_or_has_dropped_ones(workers):
    assert workers(4, with_a_late_boundary, 3) == [""] * 4
    assert all("set_gradient_accumulation_boundary(True) before" in each for each in workers(4, with_a_late_boundary, 2))


# --- rounding ----------------------------------------------------------------------------------------------------------------


def errors_by_accumulation(world, stage):
    """All passes have one batch. Rounding their growing sum again and again would make a larger error than one pass has."""

    def update(settings, passes, names_each_the_last=False):
        loop = ZeroLoop(settings, unclipped(stage, passes=passes))
        first = loop.flat_masters()
        for number in range(passes):
            loop.engine.set_gradient_accumulation_boundary(names_each_the_last or number == passes - 1)
            loop.engine.backward(loop.loss(0))
        loop.engine.step()
        return loop.flat_masters() - first

    connect(1)
    return [distance(update(QUANTIZED, *how), update(None, *how)) for how in [(1,), (8,), (8, True)]]


@pytest.mark.parametrize("stage", [1, 2, 3])
def test_a_gradient_is_rounded_once_however_passes_accumulate(workers, stage):
    for of_one_pass, *of_eight in workers(2, errors_by_accumulation, stage):
        assert 0 < of_one_pass < 0.1
        assert max(of_eight) < 1.05 * of_one_pass


# --- versions that lose passes -----------------------------------------------------------------------------------------------

TWO = ZeroHabits(2, passes=2)
TWO_OFFLOADED = TWO._replace(zero=(OFFLOAD,))
MENDED_IN = [
    ("0.17.5", TWO, None),
    ("0.17.6", TWO, "0.18.3"),
    ("0.18.2", TWO, "0.18.3"),
    ("0.18.3", TWO, None),
    ("0.18.2", TWO._replace(passes=1), None),
    ("0.18.2", TWO._replace(stage=1), None),
    ("0.18.2", TWO._replace(stage=3), None),
    ("0.18.2", TWO_OFFLOADED, None),
    ("0.18.9", TWO_OFFLOADED._replace(passes=3), "0.19.0"),
    ("0.19.0", TWO_OFFLOADED._replace(passes=3), None),
]


def under_versions_that_lose_passes(world):
    connect(1)
    for version, habits, mended in MENDED_IN:
        engine = engine_of(habits)
        with patch.object(deepspeed, "__version__", version):
            if mended is None:
                disttrain.attach(engine, **QUANTIZED).finish()
                continue
            with pytest.raises(UserError, match=f"under stage 2.* {version} loses gradients.*install DeepSpeed {mended} or"):
                disttrain.attach(engine, **QUANTIZED)
    for version, habits in [("0.17.6", TWO), ("0.18.9", TWO_OFFLOADED)]:  # the loop makes more passes than its config says
        loop = ZeroLoop(QUANTIZED, habits._replace(passes=1))
        loop.engine.set_gradient_accumulation_boundary(False)
        loop.a_pass(0, 0)
        loop.engine.set_gradient_accumulation_boundary(True)
        with patch.object(deepspeed, "__version__", version), pytest.raises(UserError, match="if a step has 2 passes"):
            loop.a_pass(0, 1)


def test_only_the_cases_in_which_a_version_loses_passes_are_refused(workers):
    workers(2, under_versions_that_lose_passes)


def losses_and_refusals(world):
    """Returns, for each case, whether DeepSpeed alone loses a pass, and whether a route refuses the case."""

    def update(settings, habits, passes):
        loop = ZeroLoop(settings, habits)
        first = loop.flat_masters()
        for number in range(passes):
            loop.engine.set_gradient_accumulation_boundary(number == passes - 1)
            loop.engine.backward(loop.loss(0) * habits.passes / passes)
        loop.engine.step()
        return loop.flat_masters() - first

    def is_refused(habits, passes):
        try:
            update(EXACT, habits, passes)
        except UserError as error:
            return "loses gradients" in str(error)
        return False

    connect(1)
    whole = update(None, unclipped(1, passes=1), 1)
    cases = [
        (unclipped(stage, passes=in_the_config, zero=zero), passes)
        for stage in (1, 2, 3)
        for zero in ((), (OFFLOAD,))
        for in_the_config, passes in [(2, 2), (3, 3), (1, 2)]
    ]
    return [(distance(update(None, *case), whole) > 0.01, is_refused(*case)) for case in cases]


@pytest.mark.slow
def test_the_installed_version_is_refused_exactly_where_it_loses_passes(workers):
    loses, is_refused = zip(*workers(2, losses_and_refusals)[0], strict=True)
    assert is_refused == loses
