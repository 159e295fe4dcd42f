"""The exact code restores any change bit for bit, in few bits, and notices what has gone wrong."""

import shutil
import sys
from unittest.mock import patch

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression.exact import backends, code, in_torch, kernels
from disttrain.compression.exact.layout import BLOCK, PLAIN, format_of
from tests.compression import changes
from tests.compression.changes import a_step, are_equal, coded_by, decoded, message_for
from tests.fake_cuda import CUDA, FakeCuda

needs_a_compiler = pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler")
each_backend = pytest.mark.parametrize("backend", [in_torch, pytest.param(kernels, marks=needs_a_compiler)], ids=["torch", "c"])


def decoded_by_the_text(old, message):
    """Follows the description in `layout.py`, for one block of bfloat16. Returns the depth too."""
    bits = iter("".join(f"{word % 2**32:032b}"[::-1] for word in message[2:].tolist()))

    def take(width):
        return sum(int(next(bits)) << place for place in range(width))

    entries = old.view(torch.int16).tolist()
    depth, pivot = take(3), take(9)
    if depth == PLAIN:
        symbols = {index: take(16) for index in range(len(entries))}
    else:
        changed = [group for group in range(BLOCK // 4**depth) if take(1)]
        for _ in range(depth):
            changed = [4 * group + quarter for group in changed for quarter in range(4) if take(1)]
        lengths = dict.fromkeys(changed, 0)
        for width, least in ((1, 0), (2, 1), (5, 4)):
            lengths |= {index: least + take(width) for index in changed if lengths[index] == least}
        symbols = {}
        for index, length in lengths.items():
            order = min(max(pivot - (entries[index] >> 7 & 0xFF), 1), 15)
            symbols[index] = 1 + (2 ** (order + length - 1) + take(order + length - 1) if length else take(order))
    for index, symbol in symbols.items():
        entries[index] += -(symbol + 1) // 2 if symbol % 2 else symbol // 2
    return torch.tensor(entries).short().view(torch.bfloat16), depth


def test_messages_of_all_depths_have_the_described_layout():
    pairs = [a_step(BLOCK, rate) for rate in (3e-4, 2e-5, 2e-6, 2e-7)]
    pairs.append((pairs[0][0], changes.any_bits(BLOCK, torch.bfloat16, torch.Generator().manual_seed(0))))
    for expected_depth, (old, new) in enumerate(pairs):
        result, depth = decoded_by_the_text(old, message_for(old, new))
        assert (are_equal(result, new), depth) == (True, expected_depth)


@each_backend
@settings(max_examples=40)
@given(changes.changes())
def test_any_change_is_restored_and_all_back_ends_give_equal_bytes(backend, change):
    changes.assert_restores_with_torchs_bytes(backend, *change)


@each_backend
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_every_pattern_of_16_bits_is_an_old_value_a_new_one_and_a_difference(backend, dtype):
    patterns = torch.arange(2**16).short()
    is_sent = torch.arange(2 * len(patterns)) % 2  # so the blocks are not plain
    old, differences = patterns.flip(0).repeat_interleave(2), patterns.repeat_interleave(2) * is_sent.short()
    for new in (old + differences, old + is_sent.short()):
        changes.assert_restores_with_torchs_bytes(backend, old.view(dtype), new.view(dtype))


def test_torch_gives_the_same_in_several_parts():
    old, new = a_step(5 * BLOCK + 7, 2e-5)
    expected = message_for(old, new)
    with coded_by(in_torch), patch.object(in_torch, "BLOCKS_AT_ONCE", 2):
        assert torch.equal(message_for(old, new), expected)
        result, has_failed = decoded(old, expected)
    assert (are_equal(result, new), has_failed) == (True, False)


@pytest.mark.parametrize(("rate", "most_bits"), [(1e-6, 0.3), (2e-5, 1.3), (3e-4, 4.0)])
def test_a_step_needs_few_bits(rate, most_bits):
    old, new = a_step(16 * BLOCK, rate)
    assert 0 < 8 * message_for(old, new).nbytes / len(old) < most_bits


@each_backend
@settings(max_examples=40)
@given(changes.changes(), st.data())
def test_a_damaged_message_is_noticed_and_not_read_beyond_its_end(backend, change, data):
    changes.assert_notices_damage(backend, *change, data)


@each_backend
def test_weights_that_change_after_their_measurement_stay_in_the_message_and_fail_its_checksum(backend):
    changes.assert_stays_in_a_stale_measurement(backend)


@each_backend
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_only_the_rows_that_differed_from_the_senders_fail_also_in_a_block_that_is_not_sent(backend, dtype):
    old, new = a_step(2 * BLOCK, 2e-5, dtype)
    new[BLOCK:] = old[BLOCK:]
    rows = old.repeat(5, 1)
    rows[1, BLOCK + 5] *= 2
    rows[2, [3, 8]] = rows[2, [8, 3]]
    rows[3, [BLOCK, BLOCK + 1]] *= -1
    message = message_for(old, new)
    with coded_by(backend):
        assert code.decode_(rows, message.repeat(4), [len(message)] * 4 + [0]).tolist() == [False, True, True, True, False]
    assert are_equal(rows[0], new)
    assert are_equal(rows[4], old)


def test_plain_torch_never_waits_for_a_gpu(monkeypatch):
    monkeypatch.setenv("DISTTRAIN_TRITON", "0")
    old, new = a_step(BLOCK + 9, 2e-5)
    expected = message_for(old, new)
    with FakeCuda() as gpu:
        rows, target = old[None].to(CUDA), new.to(CUDA)
        gpu.waits.clear()
        message = code.encode(rows[0], target, code.measure(rows[0], target).table, len(expected))
        has_failed = code.decode_(rows, message, [len(message)])
        assert not gpu.waits
        assert (torch.equal(message.cpu(), expected), are_equal(rows[0], new), bool(has_failed)) == (True, True, False)


def test_the_example_of_the_check_has_every_kind_of_block():
    form = format_of(torch.bfloat16)
    old, new = (each.view(torch.bfloat16) for each in backends._example(form))
    messages = [message_for(*blocks) for blocks in zip(old.split(BLOCK), new.split(BLOCK), strict=True)]
    assert [int(each[2]) % 8 if len(each) else None for each in messages] == [3, 2, 1, None, 0, PLAIN]


@needs_a_compiler
@pytest.mark.parametrize("name", ["measure", "encode_", "decode_"])
def test_kernels_that_fail_their_check_are_not_used(name, caplog, monkeypatch):
    right = getattr(kernels, name)
    backends.checked.cache_clear()
    assert code.backend_for(torch.empty(1), format_of(torch.bfloat16)) is kernels
    monkeypatch.setattr(code, "checked", backends.checked.__wrapped__)
    monkeypatch.setattr(kernels, name, lambda *arguments: right(*arguments[:-1], arguments[-1]._replace(exponent_shift=8)))
    assert code.backend_for(torch.empty(1), format_of(torch.bfloat16)) is in_torch
    assert "weights are coded in plain torch on cpu, because the kernels failed their check" in caplog.text
