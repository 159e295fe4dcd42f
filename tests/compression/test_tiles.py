"""Tiles hold every entry once, keep rows and columns apart, and give the same bits on every way through the code."""

from contextlib import nullcontext
from unittest.mock import patch

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import RowColumn
from disttrain.compression.means.grouped_mean import group_wire_bytes
from disttrain.compression.messages.plan import Tiling
from disttrain.compression.messages.stacks import TileStack
from disttrain.compression.row_column import kernels
from disttrain.compression.row_column.compressor import RowColumnInTiles
from disttrain.compression.row_column.scattered import MOST_TENSORS
from disttrain.strategies import EControlConfig, QuantizedConfig
from disttrain.worlds import TorchWorld
from simulations.shared.architectures import ARCHITECTURES
from tests.compression.small_stacks import SHAPES, begun, drawn, layout_of, mean_of, small_stacks
from tests.fake_cuda import CUDA, FakeCuda
from tests.fake_machine import machine

any_shape = st.lists(st.integers(1, 70), min_size=0, max_size=2).map(tuple) | st.sampled_from(SHAPES)
any_shapes = st.lists(any_shape, min_size=1, max_size=8)


def by_name(layout, x):
    return {param.name: param.flat(x) for param in layout.params}


def without_c():
    return patch.object(kernels, "library", lambda: None)


@settings(max_examples=40, deadline=None)
@given(any_shapes, st.integers(1, 3), st.integers(1, 4), st.sampled_from([2**6, 2**12, 2**20]))
def test_every_entry_is_read_once_and_written_back_to_its_place(shapes, num_parts, num_servers, entries):
    layout = layout_of(shapes)
    with small_stacks(entries):
        plan = Tiling(layout, layout, num_parts, num_servers, bits=4)
    numbers = torch.arange(1.0, layout.d + 1)[None]
    owner = torch.tensor([-1] + [number for number, param in enumerate(layout.params) for _ in range(param.numel)])
    by_c = torch.zeros_like(numbers)
    by_torch = torch.zeros_like(numbers)
    found = 0
    for stack in plan.stacks:
        assert stack.shape[0] % (num_parts * num_servers) == 0
        read = stack.read(by_name(layout, numbers))
        found += read.count_nonzero()
        stack.write(by_name(layout, by_c), read)
        with without_c():
            assert torch.equal(stack.read(by_name(layout, numbers)), read)
            stack.write(by_name(layout, by_torch), read)
        for place, part in enumerate(plan.parts(stack).cut(read)[0]):
            for run in part.split(stack.sizes_in_a_part(plan.parts(stack), place)):
                assert len(owner[run.long()].unique()) == 1
    assert found == layout.numel
    assert torch.equal(by_c, numbers)
    assert torch.equal(by_torch, numbers)


def test_a_tile_is_a_block_of_its_matrix():
    layout = layout_of([(256, 512)])
    [stack] = Tiling(layout, layout, 1, 1, bits=4).stacks
    matrix = torch.randn(256, 512)
    tiles = stack.read({"p0": matrix.view(1, -1)}).view(stack.shape)
    assert torch.equal(tiles, torch.stack([block for row_block in matrix.split(128) for block in row_block.split(256, dim=1)]))


@pytest.mark.parametrize("shape", [(256, 512), (96, 64), (16, 1024), (64, 32, 3, 3), (512, 576), (256, 480)])
def test_small_rows_and_columns_are_as_precise_as_with_the_scales_of_the_whole_matrix(shape):
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(shape, generator=generator).flatten(1)
    rows = torch.randn(len(noise), 1, generator=generator).mul(2).exp()
    columns = torch.randn(noise.shape[1], generator=generator).exp()
    scales = (rows * columns).view(1, -1)
    gradient = noise.view(1, -1) * scales
    whole = RowColumn(bits=4).for_shape(shape)
    expected = ((whole.decode(whole.encode(gradient), gradient.numel()) - gradient) / scales).norm()
    strategy = begun(QuantizedConfig(), [shape], 1, entries=2**22)
    assert ((mean_of(strategy, gradient) - gradient) / scales).norm() < 1.25 * expected


@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("width", [32, 64, 256])
def test_c_walks_the_plan_as_it_codes_a_copy_and_decodes_as_torch_does(bits, width):
    layout = layout_of([(200, width), (37, width), (9, 50)])
    stack = Tiling(layout, layout, 1, 3, bits).stacks[0]
    coder = RowColumnInTiles(bits=bits).for_shape(stack.shape)
    senders = torch.randn(3, layout.d, generator=torch.Generator().manual_seed(0))
    assert kernels.supports_rows(coder.geometry(stack.numel // 3), senders)
    payloads = torch.cat([stack.encode(by_name(layout, row[None]), coder, 3) for row in senders])
    assert torch.equal(payloads, stack.encode(by_name(layout, senders), coder, 3))
    assert payloads.shape[-1] % 16 == 0
    by_c, by_torch = torch.ones(2, 1, layout.d)
    stack.write_mean(by_name(layout, by_c), coder, payloads.transpose(0, 1))
    with without_c():
        stack.write_mean(by_name(layout, by_torch), coder, payloads.transpose(0, 1))
    assert torch.equal(by_c.view(torch.int32), by_torch.view(torch.int32))


@settings(max_examples=12, deadline=None)
@given(any_shapes, st.integers(1, 4), st.sampled_from(["gather", "two_phase"]), st.sampled_from([torch.float32, torch.bfloat16]))
def test_the_mean_in_place_has_the_bits_and_the_bytes_of_the_general_way(shapes, workers, reducer, dtype):
    in_place, general = (begun(QuantizedConfig(reducer=reducer), shapes, workers) for _ in range(2))
    assert in_place.mean._in_place is not None
    general.mean._in_place = None
    gradients = drawn(general, 0).to(dtype)
    portions = [[param] for param in in_place.layout.params]
    assert torch.equal(mean_of(in_place, gradients, portions), mean_of(general, gradients))
    assert in_place.world.traffic.wire_bytes == general.world.traffic.wire_bytes == in_place.mean.wire_bytes


def means_by_its_own_back_end(world, config):
    """The workers take C, torch on a CPU, and torch on a GPU. One row of the first matrix has no gradient on any of them."""
    layout = layout_of(SHAPES)
    gradients = torch.randn(3, 1, layout.d, generator=torch.Generator().manual_seed(world.rank))
    gradients[..., :64] = 0
    with [nullcontext(), without_c(), machine(FakeCuda())][world.rank], small_stacks(2**15):
        if world.rank == 2:
            world = TorchWorld(world.group, device=CUDA)
        strategy = config.build()
        strategy.begin(torch.zeros(1, layout.d, device=world.device), layout, world)
        return torch.stack([mean_of(strategy, each.to(world.device)).cpu() for each in gradients])


@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
@pytest.mark.parametrize("config", [QuantizedConfig, EControlConfig])
def test_workers_with_different_back_ends_get_equal_bits(workers, config, reducer):
    first, *others = workers(3, means_by_its_own_back_end, config(reducer=reducer))
    assert first.any()
    for other in others:
        assert torch.equal(other.view(torch.int32), first.view(torch.int32))  # with the signs of zeros


@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
@pytest.mark.parametrize("number", [0, 1], ids=["matrix", "bias"])
def test_one_entry_that_is_not_finite_stops_only_its_own_step(reducer, number):
    strategy = begun(QuantizedConfig(reducer=reducer), SHAPES, 3)
    gradients = drawn(strategy, 0)
    params = strategy.layout.params
    params[number].flat(gradients)[1, 5] = torch.inf
    means = strategy.reduce(params, [param.flat(gradients) for param in params])
    assert means[number][0, 5].isnan()
    assert not strategy.before_step()
    assert mean_of(strategy, drawn(strategy, 1)).isfinite().all()


def test_a_gradient_of_another_size_never_reaches_a_kernel():
    strategy = begun(QuantizedConfig(), [(128, 64)], 1, entries=2**22)
    with pytest.raises(ValueError, match=r"p0 must have the shape \[workers, 8192\]"):
        strategy.reduce(strategy.layout.params, [torch.ones(1, 4096)])


def test_a_message_has_no_more_parameters_than_its_table_can_name():
    strategy = begun(QuantizedConfig(), [(8, 32)] * (MOST_TENSORS + 20), 1, entries=2**22)
    assert [len(stack.segments) for stack in strategy.mean.plan.stacks] == [MOST_TENSORS, 20]
    gradients = drawn(strategy, 0)
    assert (mean_of(strategy, gradients) - gradients).norm() < 0.12 * gradients.norm()


@pytest.mark.parametrize("group_size", [1, 8])
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_real_architectures_need_few_messages_and_few_bits_for_scales(name, group_size):
    layout = layout_of(ARCHITECTURES[name].shapes)
    bits = 8 * group_wire_bytes(QuantizedConfig(), layout, group_size, 2) / layout.numel
    assert 4 < bits <= (4.3 if layout.numel > 80e6 else 4.8)
    plan = Tiling(layout, layout, group_size, 1, bits=4)
    assert len(plan.messages) <= (6 if layout.numel <= 110e6 else 27)
    assert all(isinstance(stack, TileStack) for stack in plan.stacks[:-1])
