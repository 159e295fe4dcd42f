"""What the route sends, what it says, and what it refuses."""

import re
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.summary import network_lines
from disttrain.optim import MuonConfig
from disttrain.routes import program_traffic
from disttrain.routes.deepspeed import support
from disttrain.routes.shard_exchange import exchange
from tests.routes.deepspeed.with_deepspeed.loops import (
    OFFLOAD,
    ZeroHabits,
    ZeroLoop,
    connect,
    engine_of,
    logged,
    model_of,
    small_blocks,
)
from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed, gather_one_by_one
from tests.routes.full_shard.loops import EXACT, QUANTIZED, Model, on_hosts
from tests.sockets import bytes_leaving_the_host, bytes_sent_at_the_end

WIDE = 512


def test_the_makefile_tests_the_versions_that_are_named():
    text = (Path(__file__).parents[4] / "Makefile").read_text()
    assert re.findall(r"EST_DEEPSPEED := (.*)", text) == [support.OLDEST, support.NEWEST]


# --- bytes -------------------------------------------------------------------------------------------------------------------


def bytes_of_three_steps(world, habits, has_a_reference):
    """Each host has one process, so the kernel's count is the link's."""
    connect(1)
    found = []
    for settings in (None, QUANTIZED):
        reference = ZeroLoop(settings, habits, trains=False) if has_a_reference else None
        with ZeroLoop(settings, habits, optimizer=partial(torch.optim.AdamW, lr=2e-5)) as loop:
            for step in range(6):
                if step == 3:
                    before = bytes_sent_at_the_end()
                    summary = settings and loop.handle.summary()
                if reference is not None:
                    reference.evaluate()
                loop.step(step)
            found.append(bytes_sent_at_the_end() - before)
            if settings is not None:
                counted = loop.handle.summary()["host_bytes"] - summary["host_bytes"]
                estimated = loop.handle.summary()["own_exchange"]["bytes"] - summary["own_exchange"]["bytes"]
    return *found, counted, estimated, sum(each.numel() for each in Model(habits.width).parameters())


@pytest.mark.parametrize(("stage", "passes", "has_a_reference"), [(1, 2, False), (2, 3, False), (3, 3, False), (3, 1, True)])
def test_a_step_sends_its_gradients_and_weights_once(workers, stage, passes, has_a_reference):
    habits = ZeroHabits(stage, "bf16", WIDE, passes)
    for alone, ours, counted, estimated, parameters in workers(2, bytes_of_three_steps, habits, has_a_reference):
        assert 2.1 < 8 * ours / 3 / parameters < 3.2
        assert counted == pytest.approx(ours, rel=0.03)
        assert has_a_reference or estimated == pytest.approx(alone, rel=0.03)


def with_hpz(world, stage):
    """Returns the bytes of a step without disttrain and their estimate, the secondary shards, and the two results."""
    connect(2)
    habits = ZeroHabits(stage, "fp32", WIDE, passes=2, zero=(("zero_hpz_partition_size", 2),))
    models = [model_of(habits) for _ in range(2)]
    for model in models:
        model.last.bias = None  # hpZ fails on a parameter of one entry
    with ZeroLoop(None, habits, model=models[0]) as loop:
        loop.train(2)
        before = bytes_leaving_the_host(2)
        loop.step(2)
        alone, expected = bytes_leaving_the_host(2) - before, loop.masters()
    with ZeroLoop(EXACT, habits, model=models[1]) as loop:
        before = loop.train(2).handle.summary()["own_exchange"]["bytes"]
        loop.step(2)
        estimated = loop.handle.summary()["own_exchange"]["bytes"] - before
        loop.evaluate()
        secondary = sum(getattr(each, "ds_secondary_tensor", None) is not None for each in loop.engine.module.parameters())
        return alone, estimated, secondary, loop.masters(), expected


@pytest.mark.new_processes  # DeepSpeed keeps hpZ's process group, and gives it to all later engines
@pytest.mark.parametrize("stage", [2, 3])
def test_the_copy_takes_the_place_of_hpz(workers, stage):
    alone, estimated, secondary, result, expected = workers(4, with_hpz, stage)[0]
    torch.testing.assert_close(result, expected)
    assert secondary == 0
    assert estimated == pytest.approx(alone, rel=0.1)


def on_scattered_hosts(world, stage):
    connect(2)
    habits = ZeroHabits(stage, "fp32", 49, passes=2)
    with ZeroLoop(None, habits) as loop:
        expected = loop.train(3).masters()
    with on_hosts("abba"), small_blocks(), logged() as messages, ZeroLoop(EXACT, habits) as loop:
        torch.testing.assert_close(loop.train(3).masters(), expected)
    return " ".join(messages)


@pytest.mark.parametrize("stage", [2, 3])
def test_the_ranks_of_a_host_need_not_be_consecutive(workers, stage):
    assert "4 processes in 2 hosts" in workers(4, on_scattered_hosts, stage)[0]


def without_room_for_sums(world):
    connect(1)
    habits = ZeroHabits(3, "fp32", passes=2)
    with patch.object(exchange, "SHARE_FOR_STATE", 0.0), logged() as messages, ZeroLoop(EXACT, habits) as loop:
        torch.testing.assert_close(loop.train(2).masters(), ZeroLoop(None, habits).train(2).masters())
    return messages


def test_without_room_for_the_sums_each_pass_sends_them_and_the_run_says_so(workers):
    assert sum("each pass sends them" in each for each in workers(2, without_room_for_sums)[0]) == 1


def with_gathers(world, habits, gathers, weight_bits):
    connect(2)
    program_traffic.LIBRARIES += (gather_one_by_one.__module__,)  # that stand-in is no line of the program
    with ZeroLoop(QUANTIZED | {"weight_bits": weight_bits}, habits) as loop:
        loop.step(0)
        before = bytes_leaving_the_host(2), loop.handle.traffic.host_bytes
        for step in range(1, 6):
            loop.step(step)
            with deepspeed.zero.GatheredParameters(list(loop.model.parameters()), enabled=step in gathers):
                pass
        ratio = (bytes_leaving_the_host(2) - before[0]) / (loop.handle.traffic.host_bytes - before[1])
    return ratio, "".join(each for each in network_lines(loop.handle.summary()) if each.startswith("the program"))


@pytest.mark.parametrize(
    ("threshold", "gathers", "weight_bits", "source"),
    [
        (100, [3, 5], "exact", ""),
        (10**6, [], "exact", ""),
        (10**6, [], "no_copy", "DeepSpeedEngine.step at loops.py"),
        (100, [2, 3, 4, 5], "no_copy", "GatheredParameters.__enter__ at test_route.py"),
    ],
    ids=str,
)
def test_a_large_collective_that_passes_the_route_by_is_counted_and_named(workers, threshold, gathers, weight_bits, source):
    habits = ZeroHabits(width=WIDE, zero=(("stage3_param_persistence_threshold", threshold),))
    ratio, line = workers(4, with_gathers, habits, gathers, weight_bits)[0]
    assert ratio == pytest.approx(1, rel=0.05)
    assert source in line if source else not line, line


# --- what stays DeepSpeed's --------------------------------------------------------------------------------------------------


def with_overflows(world, stage):
    """In one step, only one process has a gradient that is too large, and only in the first pass."""
    connect(2)
    ends = []
    for settings in (None, QUANTIZED, {"strategy": "ef21"}):
        with ZeroLoop(settings, ZeroHabits(stage, "fp16", passes=2)) as loop:
            loop.train(2)
            weight = loop.model.first.weight
            with weight.register_hook(lambda each: each.index_fill(0, torch.tensor(0), torch.inf) if world.rank == 3 else each):
                loop.a_pass(2, 0)
            loop.engine.step()
            loop.a_pass(2, 1)
            loop.engine.step()
            loop.train(3, first=3)
            ends.append((loop.engine.skipped_steps, loop.engine.optimizer.loss_scale, loop.evaluate()))
    return ends


@pytest.mark.parametrize("stage", [2, 3])
def test_an_overflow_on_another_host_skips_the_step(workers, stage):
    for alone, *ours in workers(4, with_overflows, stage):
        assert alone[:2] == (1, 2**7)
        assert ours == [(*alone[:2], pytest.approx(alone[2], rel=0.03))] * 2


def with_odd_values(world, stage):
    """A parameter is never used, another is a mask with an infinite entry, and ZeRO-3's padding was never written."""
    connect(2)
    habits = ZeroHabits(stage, unused="always")
    model = model_of(habits)
    model.blocks[0].experts[0].weight.data[0, 0] = -torch.inf
    with ZeroLoop(QUANTIZED, habits, model=model, optimizer=partial(torch.optim.Adam, lr=3e-3)) as loop:
        for master in loop.engine.optimizer.fp32_partitioned_groups_flat[:1] if (stage, world.rank) == (3, 3) else ():
            master.data[-1] = torch.nan
        first = loop.masters()
        loss = loop.evaluate()
        last = loop.train(4).masters()
        assert loop.evaluate() < loss
    return [name for name in first if torch.equal(first[name], last[name])]


@pytest.mark.parametrize("stage", [2, 3])
def test_unused_parameters_stay_and_values_that_are_not_finite_spoil_nothing(workers, stage):
    for unchanged in workers(4, with_odd_values, stage):
        assert unchanged == [f"blocks.{block}.experts.0.{name}" for block in range(3) for name in ("weight", "bias")]


def with_other_settings(world):
    connect(2)
    offloading = ZeroHabits(3, "fp32", zero=(OFFLOAD, ("offload_param", {"device": "cpu"})))
    with ZeroLoop(EXACT | {"weight_bits": "no_copy"}, offloading) as loop:
        torch.testing.assert_close(loop.train(2).masters(), ZeroLoop(None, offloading).train(2).masters())

    habits = ZeroHabits(3, "fp32", unused="in some steps")
    ends = []
    for settings in (None, EXACT):
        with deepspeed.zero.Init(config_dict_or_path={"train_batch_size": 4}, dtype=torch.float32):
            model = model_of(habits)
        deepspeed.utils.set_z3_leaf_modules(model, ["Block"])
        with ZeroLoop(settings, habits, model=model) as loop:
            ends.append(loop.train(3).masters())
    torch.testing.assert_close(*ends)


def test_offloaded_parameters_without_a_copy_and_leaf_modules_from_zero_init(workers):
    workers(4, with_other_settings)


def left_alone(world, per_host, settings):
    connect(per_host)
    habits = ZeroHabits(3, zero=(("reduce_scatter", False),))  # a route would refuse it
    with logged() as messages, ZeroLoop(settings, habits) as loop:
        assert torch.equal(loop.train(2).flat_masters(), ZeroLoop(None, habits).train(2).flat_masters())
        assert loop.handle.step == 2
        assert loop.handle.traffic.wire_bytes > 2 * 2 * len(loop.flat_masters())
    return messages


@pytest.mark.parametrize(("per_host", "strategy", "said"), [(2, "quantized", "strategy.group_size"), (1, "ddp", "keeps its own")])
def test_on_one_host_and_under_ddp_deepspeed_keeps_its_collectives(workers, per_host, strategy, said):
    [message] = workers(2, left_alone, per_host, {"strategy": strategy})[0]
    assert said in message


# --- refusals ----------------------------------------------------------------------------------------------------------------

REFUSED = {
    "zero_optimization.stage=0": ZeroHabits(0),
    "zero_optimization.contiguous_gradients": ZeroHabits(2, zero=(("contiguous_gradients", False),)),
    "zero_optimization.reduce_scatter": ZeroHabits(3, zero=(("reduce_scatter", False),)),
    "zero_optimization.zero_quantized_gradients": ZeroHabits(3, zero=(("zero_quantized_gradients", True),)),
    "strategy.weight_bits=no_copy": ZeroHabits(3, zero=(OFFLOAD, ("offload_param", {"device": "cpu"}))),
    "grad_accum_dtype under stage 1": ZeroHabits(1, others=(("data_types", {"grad_accum_dtype": "fp32"}),)),
    "prescale_gradients": ZeroHabits(1, others=(("prescale_gradients", True),)),
}
if find_spec("deepspeed.runtime.torch_autocast"):  # older versions ignore the setting
    REFUSED["torch_autocast"] = ZeroHabits(2, "fp32", others=(("torch_autocast", {"enabled": True, "dtype": "bfloat16"}),))


def refusals(world):
    connect(1)
    for words, habits in REFUSED.items():
        with pytest.raises(UserError, match=rf"{words}.*or use the strategy ddp"):
            disttrain.attach(engine_of(habits), **QUANTIZED)
    engine = engine_of(ZeroHabits(2))
    mistakes = {
        "diloco needs the optimizer's step": {"strategy": "diloco"},
        "strategy.delay=1 needs": QUANTIZED | {"delay": 1},
        "cannot give it another": QUANTIZED | {"optimizer": MuonConfig()},
        "cannot join an elastic run": QUANTIZED | {"join": "env:LINE"},
        "does not divide": QUANTIZED | {"group_size": 3},
    }
    for words, arguments in mistakes.items():
        with pytest.raises(UserError, match=words):
            disttrain.attach(engine, **arguments)
    with pytest.raises(UserError, match=r"give attach\(\) that engine"):
        disttrain.attach(torch.nn.Sequential(engine), engine.basic_optimizer, **QUANTIZED)
    handle = disttrain.attach(engine, engine.optimizer, **QUANTIZED)
    with pytest.raises(UserError, match="has a strategy already"):
        disttrain.attach(engine, **QUANTIZED)
    assert handle.finish() is engine.module
    disttrain.attach(engine, **QUANTIZED)


def test_other_settings_are_refused_by_name(workers):
    workers(2, refusals)


def under_other_versions(world):
    from deepspeed.runtime.zero import stage3, stage_1_and_2

    connect(2)
    with patch.object(deepspeed, "__version__", "0.99.0+unknown"):
        with logged() as messages, ZeroLoop(QUANTIZED, ZeroHabits(3)):
            assert any("It accepts DeepSpeed 0.99.0" in each for each in messages) == (world.rank % 2 == 0)

        scatter = stage3.reduce_scatter_coalesced
        flat = stage_1_and_2.DeepSpeedZeroOptimizer
        changes = {
            "lacks what disttrain needs of it .*partition_grads": (3, stage3.DeepSpeedZeroOptimizer_Stage3, "partition_grads"),
            "gives 0.25 times as much": (3, stage3, "reduce_scatter_coalesced", lambda *a: [4 * each for each in scatter(*a)]),
            "other values for the shard of process": (
                2,
                stage_1_and_2,
                "all_gather_dp_groups",
                lambda flats, *_: flats[0].zero_(),
            ),
            "reduces its buckets in a way": (2, flat, "average_tensor", lambda _, bucket, __: dist.all_reduce(bucket.div_(4))),
        }
        for words, (stage, owner, name, *replacement) in changes.items():
            loop = ZeroLoop(None, ZeroHabits(stage))
            with pytest.MonkeyPatch.context() as changed:
                if replacement:
                    changed.setattr(owner, name, *replacement)
                else:
                    changed.delattr(owner, name)
                with pytest.raises(UserError, match=words):
                    disttrain.attach(loop.engine, **QUANTIZED)
            assert torch.equal(loop.train(2).flat_masters(), ZeroLoop(None, ZeroHabits(stage)).train(2).flat_masters())


def test_an_unknown_version_is_served_only_if_its_seams_are_there_and_pass_the_proofs(workers):
    workers(4, under_other_versions)
