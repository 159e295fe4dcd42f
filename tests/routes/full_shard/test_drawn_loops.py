"""Whatever a loop does, a full shard ends as plain FSDP2 does if nothing is compressed, and gathers what FSDP2 would."""

import pytest
import torch
from hypothesis import HealthCheck, Phase, example, given, settings, strategies as st

from tests.device import ON_A_GPU
from tests.routes.full_shard.loops import EXACT, Habits, Loop, on_hosts_of, small_messages

STEPS = 4
BF16 = torch.bfloat16
STRATEGIES = [
    {"strategy": "quantized"},
    {"strategy": "quantized", "bits": 2},
    {"strategy": "ef21"},
    {"strategy": "econtrol"},
    {"strategy": "compressed", "warmup_steps": 1},
    {"strategy": "ddp_cast"},
]
habits = st.builds(
    Habits,
    width=st.sampled_from([48, 49]),
    mesh=st.sampled_from(["flat", "one row", "by columns"]),
    accumulates=st.sampled_from(["", "unmarked", "no sync", "no all-reduce", "not last"]),
    unused=st.sampled_from(["", "an expert", "a block"]),
    frozen=st.sampled_from(["", "some", "in 16 bits"]),
    writes=st.sampled_from(["", "clamp", "data", "one process", "load", "save"]),
    evaluates=st.sampled_from(["", "no_grad", "inference"]),
    reshards=st.booleans(),
    recomputes=st.sampled_from([None, False, True]),
    divide_factor=st.sampled_from([None, 3.0]),
    dtypes=st.sampled_from([(None, None), (BF16, torch.float32)]),
    offloads=st.booleans(),
    sets_to_none=st.booleans(),
)
clusters = st.sampled_from([(2, 1), (3, 1), (2, 2), (4, 1)])


def torch_can(habits):
    """On a mesh of one row, FSDP's partial sums need the same parameters in every pass."""
    return not (habits.mesh == "one row" and habits.accumulates == "no all-reduce" and habits.unused)


def three_ways(world, per_host, habits, door, compressing):
    on_hosts_of(per_host)
    ends = []
    with small_messages():
        for strategy in (None, EXACT, compressing):
            with Loop(strategy, habits, door) as loop:
                first = loop.weights()
                checked = loop.check_every_gather()
                loop.train(STEPS)
                assert len(checked) >= STEPS
                ends.append({"moved": loop.weights() - first, "seen": torch.tensor(loop.seen)})
    return ends


PHASES = [Phase.explicit] if ON_A_GPU else [Phase.explicit, Phase.generate]  # there, each example needs new processes


@settings(max_examples=40, suppress_health_check=list(HealthCheck), phases=PHASES)
@given(cluster=clusters, habits=habits.filter(torch_can), door=st.sampled_from(["command", "attach"]), way=st.integers(0, 5))
@example((2, 2), Habits(49, "flat", "no all-reduce", "an expert", "in 16 bits", "one process", "inference"), "command", 0)
@example((3, 1), Habits(49, "flat", "not last", "a block", "some", "load", "no_grad", divide_factor=3.0), "attach", 2)
@example((2, 2), Habits(reshards=2, dtypes=(BF16, torch.float32), writes="data"), "command", 1)
def test_a_loop_ends_as_under_plain_fsdp_and_every_pass_has_its_weights(workers, cluster, habits, door, way):
    num_hosts, per_host = cluster
    results = workers(num_hosts * per_host, three_ways, per_host, habits, door, STRATEGIES[way])
    tolerance = 2e-2 if BF16 in habits.dtypes else 1e-4  # a last bit of a weight may round to another bfloat16
    for plain, exact, compressed in results:
        assert (exact["moved"] - plain["moved"]).norm() <= tolerance * plain["moved"].norm()
        torch.testing.assert_close(exact["seen"], plain["seen"], rtol=tolerance, atol=0)
        assert (compressed["moved"] - plain["moved"]).norm() < 0.4 * plain["moved"].norm()


def without_a_copy(world):
    on_hosts_of(2)
    habits = Habits(49, accumulates="no all-reduce", writes="data", evaluates="no_grad")
    with Loop(None, habits) as plain, Loop(EXACT | {"weight_bits": "no_copy"}, habits) as ours:
        torch.testing.assert_close(ours.train(STEPS).weights(), plain.train(STEPS).weights())
        assert not ours.copies()


def test_without_a_copy_a_loop_ends_as_under_plain_fsdp(workers):
    workers(4, without_a_copy)


def with_and_without(world, door):
    on_hosts_of(2)
    habits = Habits(49, dtypes=(BF16, torch.float32))
    with Loop(STRATEGIES[0], habits, door) as straight, Loop(STRATEGIES[0], habits._replace(writes="save"), door) as busy:
        for step in range(STEPS):
            straight.step(step)
            busy.step(step)
            busy.evaluate()
            busy.model.load_state_dict({name: each.clone() for name, each in busy.model.state_dict().items()})
        assert torch.equal(busy.weights(), straight.weights())


@pytest.mark.parametrize("door", ["command", "attach"])
def test_saves_loads_and_evaluations_change_no_later_result(workers, door):
    workers(4, with_and_without, door)


def in_bfloat16(world):
    on_hosts_of(1)
    habits = Habits(49, dtypes=(BF16, BF16))
    with Loop(None, habits) as plain, Loop({"strategy": "ddp_cast"}, habits) as ours:
        assert torch.equal(ours.train(8).weights(), plain.train(8).weights())


def test_on_two_hosts_ddp_cast_ends_bitwise_as_fsdp_does_in_bfloat16(workers):
    workers(2, in_bfloat16)
