"""Stacks hold every entry once, divide evenly, and give the same means in whatever portions the gradients arrive."""

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import EF14, EControl, Identity, Int8, RowColumn
from disttrain.compression.means.grouped_mean import group_wire_bytes, stacking_for, whole_states
from disttrain.compression.row_column.geometry import Geometry
from disttrain.strategies import CompressedConfig, DDPCastConfig, EControlConfig
from tests.compression.small_stacks import SHAPES, begun, drawn, layout_of, mean_of, small_stacks

shapes = st.lists(st.sampled_from(SHAPES), min_size=1, max_size=8)


def joined_states(strategy):
    size, local = strategy.group_size, strategy.local
    kinds = {name.partition(".")[0] for name in local}
    groups = range(len(strategy.x) // size)
    rows = {name: state.expand(len(groups), -1) for name, state in local.items()}
    return [{kind: rows[f"{kind}.{place}"][group][None] for kind in kinds} for group in groups for place in range(size)]


@settings(max_examples=40, deadline=None)
@given(shapes, st.integers(1, 4), st.integers(1, 5), st.sampled_from([2**6, 2**11, 2**20]))
def test_every_entry_is_in_one_stack_and_in_one_part(shapes, num_parts, num_servers, entries):
    layout = layout_of(shapes)
    with small_stacks(entries):
        stacking = stacking_for(EControlConfig(), layout, layout, num_parts, num_servers)
    numbers = torch.arange(1.0, layout.d + 1)[None]
    vectors, found = {param.name: param.flat(numbers) for param in layout.params}, [numbers[0, :0]]
    owner = torch.tensor([-1] + [number for number, param in enumerate(layout.params) for _ in range(param.numel)])
    for stack in stacking.stacks:
        parts = stacking.parts(stack)
        cut_up = parts.cut(stack.read(vectors))
        assert torch.equal(parts.join(cut_up), stack.read(vectors))
        found.append(cut_up.flatten())
        for place, part in enumerate(cut_up[0]):
            for segment in part.split(stack.sizes_in_a_part(parts, place)):
                assert len(set(owner[segment.long()].tolist()) - {-1}) <= 1
    found = torch.cat(found)
    assert torch.equal(found[found > 0].sort().values, numbers[0])
    assert sorted(stack.name for message in stacking.messages for stack in message) == sorted(s.name for s in stacking.stacks)


@pytest.mark.parametrize("hosts", [2, 3, 8, 64])
def test_a_large_model_travels_in_few_messages_of_whole_bands_with_little_padding(hosts):
    block = [(4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096), (14336, 4096), (14336, 4096), (4096, 14336), (4096,)]
    layout, servers = layout_of([(128256, 4096), *block * 32, (128256, 4096)]), hosts if hosts > 2 else 1
    stacking = stacking_for(EControlConfig(), layout, layout, 8, servers)
    assert len(stacking.messages) < 40
    assert 8 * stacking.part_layout.d < 1.005 * layout.d
    for param in (param for param in stacking.part_layout.params if param.shape[0] >= 32 * servers):
        rows, columns = param.shape
        geometry = Geometry.of(param.numel // servers, columns, 2)
        assert rows == servers * geometry.row_blocks * geometry.height
    payloads = 2 * (hosts - 1) / hosts
    assert 8 * group_wire_bytes(EControlConfig(), layout, 8, hosts) / layout.d < 2.15 * payloads


def test_only_row_column_joins_parameters():
    layout = layout_of(SHAPES)
    assert len(stacking_for(CompressedConfig(compressor=Int8()), layout, layout, 2, 1).stacks) == len(SHAPES) - 1
    assert len(stacking_for(EControlConfig(), layout, layout, 2, 1).stacks) == 5


CONFIGS = [
    EControlConfig(),
    EControlConfig(group_size=2),
    CompressedConfig(compressor=Int8(), group_size=2),
    DDPCastConfig(group_size=2),
]


@settings(max_examples=16, deadline=None)
@given(shapes, st.sampled_from(CONFIGS), st.sampled_from([4, 6]), st.randoms(use_true_random=False))
def test_the_order_and_the_portions_of_gradients_change_no_bit(shapes, config, workers, random):
    at_once, in_portions = begun(config, shapes, workers), begun(config, shapes, workers)
    for step in range(2):
        params = random.sample(at_once.layout.params, len(shapes))
        cut = random.randint(1, len(params))
        portions = [params[:cut], *([param] for param in params[cut:])]
        assert torch.equal(mean_of(at_once, drawn(at_once, step)), mean_of(in_portions, drawn(at_once, step), portions))
    assert at_once.world.traffic.wire_bytes == in_portions.world.traffic.wire_bytes


@pytest.mark.parametrize("workers", [4, 6])
def test_without_compression_the_mean_is_exact(workers):
    strategy = begun(CompressedConfig(compressor=Identity(), group_size=2), SHAPES, workers)
    torch.testing.assert_close(mean_of(strategy, drawn(strategy, 0)), drawn(strategy, 0).mean(0))


@pytest.mark.parametrize("workers", [4, 6])
def test_the_means_and_the_errors_add_up_to_the_gradients(workers):
    strategy = begun(CompressedConfig(compressor=RowColumn(), feedback=EF14(), group_size=2), SHAPES, workers)
    sent = sum(mean_of(strategy, drawn(strategy, step)) for step in range(3))
    [error] = whole_states(joined_states(strategy), strategy.config, strategy.layout, strategy.mean.plan)["error"]
    assert error.abs().mean() > 0.05
    torch.testing.assert_close(sent + error, sum(drawn(strategy, step).mean(0) for step in range(3)), rtol=0, atol=1e-5)


@pytest.mark.parametrize("config", CONFIGS, ids=lambda config: config.name)
def test_reduce_returns_each_parameters_mean_at_once_and_leaves_the_same_states(config, caplog):
    whole, single = begun(config, SHAPES, 6), begun(config, SHAPES, 6)
    gradients = drawn(whole, 0)
    expected = mean_of(whole, gradients)
    means = [single.reduce([param], [param.flat(gradients)])[0] for param in reversed(single.layout.params)]
    assert torch.equal(gradients, drawn(whole, 0))
    assert caplog.text.count("call reduce_in_place()") == 1
    assert (torch.cat(means[::-1], dim=1)[0] - gradients.mean(0)).norm() <= 1.05 * (expected - gradients.mean(0)).norm()
    torch.testing.assert_close(single.local | single.shared, whole.local | whole.shared, rtol=0, atol=0)


@pytest.mark.parametrize("workers", [4, 6])
def test_an_unused_parameter_in_a_stack_gets_zeros_and_keeps_its_states(workers):
    config = EControlConfig(group_size=2, find_unused_parameters=True)
    strategy = begun(config, SHAPES, workers)
    mean_of(strategy, drawn(strategy, 0))

    def states():
        as_errors = config.model_copy(update={"feedback": EF14()})  # whose whole error includes the servers'
        rules = (config, as_errors)
        return torch.cat([whole_states(joined_states(strategy), each, strategy.layout, strategy.mean.plan)[kind]
                          for each, kind in zip(rules, ("estimate", "error"), strict=True)])  # fmt: skip

    before, gradients, (_, norm, _, matrix, *_) = states(), drawn(strategy, 1), strategy.layout.params
    for param in (norm, matrix):
        param.flat(gradients).zero_()
    used_by_one = strategy.layout.params[2]
    used_by_one.flat(gradients)[1:] = 0
    mean = mean_of(strategy, gradients)
    for param in (param for param in strategy.layout.params if param.numel):
        is_unused = param in (norm, matrix)
        assert param.flat(mean).any() != is_unused
        assert torch.equal(param.flat(states()), param.flat(before)) == is_unused


@pytest.mark.parametrize(("workers", "size"), [(4, 2), (8, 2), (6, 3), (3, 1)])
def test_other_groups_adopt_all_that_is_not_sent_yet(workers, size):
    config = CompressedConfig(compressor=RowColumn(), feedback=EF14())
    old, new = (begun(config.model_copy(update={"group_size": s}), SHAPES, n) for n, s in ((6, 2), (workers, size)))
    unsent = drawn(old, 0).mean(0) - mean_of(old, drawn(old, 0))
    with small_stacks():
        new.rearrange(old.arrangement)
        new.adopt(joined_states(old))
    sent = sum(mean_of(new, torch.zeros_like(new.x)) for _ in range(12))
    assert (sent - unsent).norm() < 0.02 * unsent.norm()


def test_a_rule_with_estimates_is_adopted_with_the_shared_one():
    old, new = begun(EControlConfig(group_size=2), SHAPES, 4), begun(EControlConfig(group_size=2, feedback=EControl()), SHAPES, 6)
    estimate = mean_of(old, drawn(old, 0))
    with small_stacks():
        new.rearrange(old.arrangement)
        new.adopt(joined_states(old))
    states = whole_states(joined_states(new), new.config, new.layout, new.mean.plan)
    torch.testing.assert_close(states["mean_estimate"][0], estimate)
    assert torch.equal(new.local["estimate.1"], new.local["mean_estimate.1"].expand(3, -1))
