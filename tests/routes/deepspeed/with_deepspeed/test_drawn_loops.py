"""Whatever a loop does, it ends as under DeepSpeed alone if nothing is compressed. Its passes always have exact weights."""

import pytest
import torch
from hypothesis import HealthCheck, Phase, given, settings, strategies as st

from disttrain.routes.deepspeed.support import ACCUMULATES_WITH_OFFLOADING, NEWEST, installed_version
from tests.routes.deepspeed.with_deepspeed.loops import IN_FLOAT32, OFFLOAD, ZeroHabits, ZeroLoop, connect, small_blocks
from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed
from tests.routes.full_shard.loops import EXACT

STEPS = 4
TOLERANCES = {"fp32": 1e-4, "fp16": 4e-3, "bf16": 3e-2}
STRATEGIES = [
    {"strategy": "quantized"},
    {"strategy": "quantized", "bits": 2},
    {"strategy": "ef21"},
    {"strategy": "econtrol"},
    {"strategy": "compressed", "warmup_steps": 1},
    {"strategy": "ddp_cast", "weight_bits": "no_copy"},
]
OVERLAP = ("overlap_comm", True)
ROUND_ROBIN = ("round_robin_gradients", True)
OF_ALL_STAGES = [OFFLOAD, OVERLAP, ("overlap_comm", False), ("reduce_bucket_size", 1000), ("reduce_bucket_size", 10**6)]
OF_FLAT_GROUPS = [
    ROUND_ROBIN,
    ("reduce_scatter", False),
    ("use_multi_rank_bucket_allreduce", False),
    ("allgather_bucket_size", 500),
]
OF_STAGE_3 = [
    ("contiguous_gradients", False),
    ("stage3_prefetch_bucket_size", 0),
    ("stage3_param_persistence_threshold", 0),
    ("stage3_max_reuse_distance", 10**9),
    ("stage3_max_live_parameters", 5000),
    ("sub_group_size", 1000),
]


def habits_of(stage):
    zero = OF_ALL_STAGES + (OF_STAGE_3 if stage == 3 else OF_FLAT_GROUPS)
    others = [("communication_data_type", "fp32")] + [IN_FLOAT32] * (stage > 1)
    return st.builds(
        ZeroHabits,
        stage=st.just(stage),
        precision=st.sampled_from(list(TOLERANCES)),
        width=st.sampled_from([48, 49]),
        passes=st.sampled_from([1, 3]),
        unused=st.sampled_from(["", "always", "in some steps", "in some passes"]),
        frozen=st.booleans(),
        evaluates=st.booleans(),
        writes=st.sampled_from(["", "gathered", "one process"]),
        recomputes=st.sampled_from([None, False, True]),
        zero=st.lists(st.sampled_from(zero), max_size=3).map(tuple),
        others=st.lists(st.sampled_from(others), max_size=2).map(tuple),
    )


def for_the_reference(habits):
    """Removes the settings with which DeepSpeed alone has wrong gradients for parameters that some passes leave out."""
    if not habits.unused.startswith("in some"):
        return habits
    faulty = [OVERLAP] * (habits.stage == 1) + [OFFLOAD] * (habits.stage < 3 and installed_version() < NEWEST)
    return habits._replace(zero=tuple(each for each in habits.zero if each not in faulty))


def check_the_flat_groups(loop):
    """The model must have bitwise what DeepSpeed's own all-gather gives under ZeRO-1 and 2."""
    optimizer = loop.engine.optimizer
    for flat, master in zip(optimizer.bit16_groups_flat, optimizer.single_partition_of_fp32_groups, strict=True):
        expected = torch.empty_like(flat)
        deepspeed.comm.allgather_fn(expected, master.detach().to(flat.dtype))
        assert torch.equal(flat, expected)


def three_ways(world, per_host, habits, compressing):
    connect(per_host)
    ends = []
    with small_blocks():
        for strategy in (None, EXACT, compressing):
            with ZeroLoop(strategy, habits if strategy else for_the_reference(habits)) as loop:
                first = loop.flat_masters()
                keeps_written_weights = habits.writes == "one process"  # DeepSpeed's own gathered ones may then be stale
                checked = loop.check_every_module() if habits.stage == 3 and not keeps_written_weights else [None]
                loop.train(STEPS)
                assert checked
                ends.append({"moved": loop.flat_masters() - first, "seen": torch.tensor(loop.seen)})
                loop.habits = habits._replace(writes="")
                ends[-1]["loss"] = loop.train(1, first=STEPS).evaluate()
                if habits.stage < 3:
                    check_the_flat_groups(loop)
    return ends


def check(workers, cluster, habits, way):
    if habits.stage == 2 and OFFLOAD in habits.zero and installed_version() < ACCUMULATES_WITH_OFFLOADING:
        habits = habits._replace(passes=min(habits.passes, 2))  # more are refused
    num_hosts, per_host = cluster
    results = workers(num_hosts * per_host, three_ways, per_host, habits, STRATEGIES[way])
    tolerance = TOLERANCES[habits.precision]
    for alone, exact, compressed in results:
        assert (exact["moved"] - alone["moved"]).norm() <= tolerance * alone["moved"].norm()
        torch.testing.assert_close(exact["seen"], alone["seen"], rtol=tolerance, atol=0)
        assert (compressed["moved"] - alone["moved"]).norm() < 0.4 * alone["moved"].norm()
        has_one_model = alone["loss"] == results[0][0]["loss"]  # ZeRO-1 and 2 never repair a write to a frozen weight
        assert (compressed["loss"] == results[0][2]["loss"]) == has_one_model


@pytest.mark.parametrize(
    ("cluster", "habits", "way"),
    [
        ((2, 2), ZeroHabits(1, "bf16", passes=3, unused="always", frozen=True, evaluates=True), 0),
        ((3, 1), ZeroHabits(1, "fp16", passes=3, unused="always", frozen=True, evaluates=True, zero=(OVERLAP, OFFLOAD)), 2),
        ((2, 1), ZeroHabits(1, "fp32", passes=3, unused="in some passes", zero=(OVERLAP,)), 1),
        ((2, 2), ZeroHabits(2, "fp16", passes=3, unused="in some passes", frozen=True, evaluates=True, zero=(ROUND_ROBIN,)), 3),
        ((3, 2), ZeroHabits(2, "bf16", passes=3, unused="always", frozen=True, evaluates=True, others=(IN_FLOAT32,)), 0),
        ((2, 1), ZeroHabits(2, "fp32", passes=3, writes="one process", zero=(OFFLOAD,)), 1),
        ((2, 2), ZeroHabits(3, "bf16", passes=3, unused="in some passes", frozen=True, evaluates=True, writes="gathered"), 0),
        ((3, 1), ZeroHabits(3, "fp16", passes=3, unused="always", frozen=True, evaluates=True, zero=(OFFLOAD,)), 2),
        ((2, 2), ZeroHabits(3, "fp32", passes=3, unused="in some passes", writes="one process", recomputes=False), 5),
    ],
)
def test_each_stage_ends_as_under_deepspeed_alone(workers, cluster, habits, way):
    check(workers, cluster, habits, way)


@pytest.mark.slow
@pytest.mark.parametrize("stage", [1, 2, 3])
@settings(max_examples=30, suppress_health_check=list(HealthCheck), phases=[Phase.generate])
@given(data=st.data(), cluster=st.sampled_from([(2, 1), (3, 1), (2, 2)]), way=st.integers(0, 5))
def test_so_does_a_drawn_loop(workers, stage, data, cluster, way):
    check(workers, cluster, data.draw(habits_of(stage)), way)
