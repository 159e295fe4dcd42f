"""Triton's kernels of the exact code give plain torch's bytes, in one launch each."""

from unittest.mock import patch

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import exact
from disttrain.compression.exact import backends, code, in_torch, launches, triton_kernels
from disttrain.compression.exact.layout import BLOCK, format_of
from tests.compression import changes
from tests.compression.fused import gpu_for_kernels
from tests.compression.with_triton.faults import with_a_fault
from tests.fake_cuda import CUDA


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.uint8])
def test_the_kernels_pass_their_check(gpu, dtype, caplog):
    backends.checked.cache_clear()
    assert code.backend_for(torch.empty(1, device=CUDA), format_of(dtype)) is launches
    assert not caplog.messages


FAULTS = {
    "a wrong size": ("+ tl.sum(widths + length_bits) + 31)", "+ tl.sum(widths + length_bits) + 63)", "a measurement"),
    "a lost bit": ("symbols - changed, widths)", "(symbols - changed) | 1, widths)", "a message"),
    "a forgotten stride": ("_entries_at(rows + row * rows_stride,", "_entries_at(rows,", "a decoded vector"),
    "an unread checksum": ("_checksum(values, block) - expected", "0 * expected", "a checksum's verdict"),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_leaves_the_run_in_plain_torch(gpu, monkeypatch, tmp_path, caplog, name):
    right, wrong, said = FAULTS[name]
    monkeypatch.setattr(exact, "triton_kernels", with_a_fault(triton_kernels, right, wrong, tmp_path))
    assert backends.checked.__wrapped__(launches, CUDA, format_of(torch.bfloat16)) is in_torch
    assert said in caplog.text


@settings(max_examples=25)
@given(changes.changes())
def test_any_change_is_restored_with_torchs_bytes(change):
    with gpu_for_kernels():
        changes.assert_restores_with_torchs_bytes(launches, *change, device=CUDA)


@settings(max_examples=25)
@given(changes.changes(), st.data())
def test_a_damaged_message_is_noticed_and_not_read_beyond_its_end(change, data):
    with gpu_for_kernels():
        changes.assert_notices_damage(launches, *change, data)


def test_weights_that_change_after_their_measurement_stay_in_the_message(gpu):
    changes.assert_stays_in_a_stale_measurement(launches)


def test_the_rows_of_all_hosts_take_one_launch_and_no_wait(gpu):
    old, new = changes.a_step(BLOCK + 9, 2e-5)
    message = changes.message_for(old, new)
    rows, messages = old.repeat(8, 1).to(CUDA), message.repeat(8).to(CUDA)
    gpu.forget()
    with changes.coded_by(launches), patch.object(launches, "run", wraps=launches.run) as run:
        have_failed = code.decode_(rows, messages, [len(message)] * 8)
    assert (run.call_count, gpu.waits) == (1, [])
    assert not have_failed.any()
    assert changes.are_equal(rows.flatten(), new.repeat(8))
