"""The tiles of a full shard's gradients, for thin shards and for many hosts."""

from itertools import accumulate

import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.compression import RowColumn
from disttrain.compression.messages import shards as messages
from disttrain.compression.messages.shards import Shard, ShardRange, plan_messages
from disttrain.compression.row_column.compressor import RowColumnInTiles
from disttrain.routes.full_shard import reduce_scatter as gradients
from disttrain.routes.shard_exchange.gradients import GradientBucket
from tests.routes.full_shard.loops import Habits, Loop, on_hosts_of

FOUR_BITS = RowColumnInTiles(bits=4)
LLAMA_8B = [(4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096), (14336, 4096), (14336, 4096), (4096, 14336)]
SMOLLM2 = [(576, 576), (192, 576), (192, 576), (576, 576), (1536, 576), (1536, 576), (576, 1536)]


def row_of(shapes, processes, rank=0):
    """Cuts as DeepSpeed does, which is FSDP's way if the processes divide the rows."""
    sizes = [-(-torch.Size(shape).numel() // processes) for shape in shapes]
    shards = [Shard("", shape, size, torch.float32, rank * size) for shape, size in zip(shapes, sizes, strict=True)]
    return tuple(map(ShardRange.of, shards, accumulate(sizes, initial=0)))


def stacks_of(rows, fits_shards=True):
    return [stack for message in plan_messages(tuple(rows), FOUR_BITS, fits_shards) for stack in message]


def largest_ratio_of_errors(processes, fits_shards):
    """Compares with a scale for each row and column of a shard. Errors count relative to their column's size, as for Adam."""
    torch.manual_seed(0)
    row = row_of(SMOLLM2, processes)
    sizes = [(0.8 * torch.randn(columns)).exp().repeat(rows // processes) for rows, columns in SMOLLM2]
    exact = [torch.randn_like(each) * each for each in sizes]
    rounded = torch.cat(exact)[None]
    for stack in stacks_of([row, row], fits_shards):
        compressor = FOUR_BITS.for_shape(stack.shape)
        entries = stack.read(rounded, [0])
        stack.write(rounded, [0], compressor.decode(compressor.encode(entries), entries.shape[1]))
    ratios = []
    for ours, x, size, (_, columns) in zip(rounded[0].split([len(x) for x in exact]), exact, sizes, SMOLLM2, strict=True):
        own = RowColumn(bits=4).with_columns(columns)
        ratios.append(float(((ours - x) / size).norm() / ((own.decode(own.encode(x), len(x)) - x) / size).norm()))
    return max(ratios)


@pytest.mark.parametrize("processes", [16, 32, 64])
def test_a_thin_shard_has_the_error_of_scales_of_its_own(processes):
    assert largest_ratio_of_errors(processes, fits_shards=True) < 1.25 < largest_ratio_of_errors(processes, fits_shards=False)


@pytest.mark.parametrize("processes", [2, 16, 128])
def test_llamas_shards_need_few_bits_and_stacks(processes):
    row = row_of(LLAMA_8B, processes)
    stacks = stacks_of([row, row])
    assert 8 * sum(FOUR_BITS.bytes_for(stack.shape) for stack in stacks) / sum(each.numel for each in row) < 4.3
    assert len({stack.shape[1:] for stack in stacks}) <= 3


shapes = st.tuples(st.integers(1, 300), st.sampled_from([1, 7, 32, 48, 64, 96, 256]))


@given(st.lists(shapes, min_size=1, max_size=5), st.integers(2, 5), st.booleans(), st.sampled_from([2**11, 2**25]))
def test_every_entry_of_every_row_lies_in_one_stack(shapes, processes, rows_differ, most):
    """Under ZeRO-1 and 2, each row has other parameters."""
    rows = [row_of(shapes[rank:] + shapes[:rank] if rows_differ else shapes, processes, rank) for rank in range(processes)]
    values = 1 + torch.arange(processes * sum(each.numel for each in rows[0]), dtype=torch.float32).view(processes, -1)
    again = torch.zeros_like(values)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(messages, "MOST_ENTRIES", most)
        stacks = stacks_of(rows)
    read = [stack.read(values, range(processes)) for stack in stacks]
    for stack, entries in zip(stacks, read, strict=True):
        assert torch.equal(entries, torch.cat([stack.read(values[host, None], [host]) for host in range(processes)]))
        stack.write(again, range(processes), entries)
    assert torch.equal(again, values)
    assert sum(int(each.count_nonzero()) for each in read) == values.numel()


def resumed_from_earlier_tiles(world, strategy):
    on_hosts_of(1)
    habits = Habits(width=96)
    with pytest.MonkeyPatch.context() as patch, Loop(strategy, habits) as earlier:
        patch.setattr(messages, "_own_tiles", lambda _: {})
        earlier.train(3)
        saved = {name.replace(" for ", " of "): state.clone() for name, state in earlier.route.process_state().items()}
        expected = states_by_entry(earlier)
    with Loop(strategy, habits) as later, pytest.MonkeyPatch.context() as patch:
        later.route.restore_process_state(saved)
        patch.setattr(GradientBucket, "add_received_", lambda *_: None)
        patch.setattr(gradients, "prove_reduce_scatter", lambda *_: None)
        later.backward(3)
        assert [bucket.messages for bucket in buckets_of(later)] != [bucket.messages for bucket in buckets_of(earlier)]
        assert expected.any()
        assert torch.equal(states_by_entry(later), expected)


def buckets_of(loop):
    return list(dict.fromkeys(loop.route._first._gradients.values()))


def states_by_entry(loop):
    found = []
    for bucket in buckets_of(loop):
        stacks = [stack for message in bucket.messages for stack in message]
        entries = [stack.stacks[0].numel for stack in stacks]
        for state in (state for state in bucket.states.values() if state.shape[1] == sum(entries)):
            found.append(torch.zeros(1, sum(shard.numel for shard in bucket.shards)))
            for stack, values in zip(stacks, state.split(entries, 1), strict=True):
                stack.write(found[-1], [0], values)
    return torch.cat(found, 1)


@pytest.mark.parametrize("name", ["ef21", "econtrol"])
def test_error_feedback_of_0_5_moves_into_todays_tiles(workers, name):
    workers(2, resumed_from_earlier_tiles, {"strategy": name})
