"""The check at a run's start passes the kernels, and catches faults that are planted in their source."""

import pytest
import torch

from disttrain.cli.selftest import coding
from disttrain.cli.selftest.problem import Mismatch
from disttrain.compression import row_column
from disttrain.compression.row_column import on_gpu, triton_kernels
from disttrain.compression.row_column.geometry import Geometry
from tests.compression.with_triton.faults import with_a_fault
from tests.fake_cuda import CUDA

pytestmark = pytest.mark.usefixtures("gpu")
SMALL = Geometry.of_tiles(5, 8, 32, 4)
SUM = "sums += _entries(integers, row_scales, column_scales, BITS) * weight"
FUSED_SUM = "sums = (sums + _entries(integers, row_scales, column_scales, BITS).to(tl.float64) * tl.full([], weight, tl.float32))"
FAULTS = {
    "a fused multiply-add": (SUM, f"{FUSED_SUM}.to(tl.float32)", "a decoded mean"),
    "a mask from an inexact power": ("& ((1 << BITS) - 1)", "& ((1 << BITS) - 2)", "a decoded mean"),
    "only the first sender": ("status += sender_stride", "pass", "a decoded mean"),
    "sums that forget": ("if clears == 0:", "if clears == 2:", "a decoded sum"),
    "rounding down": ("(centres + 0.5)", "centres", "less accurate"),
    "no level for zeros": ("column_squares, 0.0)) > 0)", "column_squares, 0.0)) < 0)", "keep zeros"),
    "a wrong error": ("x - sent + kept_beyond * old_error", "x - sent", "the new error"),
    "a wrong estimate": ("old_estimate + sent", "old_estimate + x", "the new estimate"),
    "an unnoticed NaN": ('norms < float("inf")', 'norms != float("inf")', "encoding does not tell"),
    "an unread status byte": ("tl.load(status) != 0", "tl.load(status) != 2", "decoding does not tell"),
    "padding that is not zero": ("mask=starts != 0, other=0", "mask=starts != 0, other=1", "scattered rows"),
    "assumed alignment": ("address + vector * stride +", "(address + vector * stride) // 16 * 16 +", "keep zeros"),
    "truncated bfloat16": ("words + 0x7FFF + ((words >> 16) & 1)", "words", "a copy from tiles"),
    "a function that Triton lacks": ("tl.sqrt", "tl.square_root", "square_root"),
}
"""The right text, the wrong one, and what the warning says."""


@pytest.fixture
def plant(monkeypatch, tmp_path):
    def with_fault(name):
        right, wrong, _ = FAULTS[name]
        monkeypatch.setattr(row_column, "triton_kernels", with_a_fault(triton_kernels, right, wrong, tmp_path))

    return with_fault


@pytest.fixture
def small_doctor(monkeypatch):
    monkeypatch.setattr(coding, "TILE", SMALL._replace(row_blocks=1))


def test_the_kernels_pass_silently_and_leave_the_generator_alone(caplog):
    geometry = Geometry.of_tiles(5, 16, 256, 2)
    before = torch.get_rng_state()
    on_gpu.prepare(CUDA, [geometry], torch.float32, ["estimate"])
    assert not caplog.messages
    assert on_gpu.supports_rows(geometry, torch.empty(1, device=CUDA))
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_leaves_the_run_in_plain_torch(plant, caplog, name):
    plant(name)
    on_gpu.prepare(CUDA, [SMALL], torch.bfloat16, ["error", "estimate"])
    (warning,) = caplog.messages
    assert FAULTS[name][-1] in warning
    assert not on_gpu.supports_rows(SMALL, torch.empty(1, device=CUDA))


def test_doctor_checks_all_bits_and_dtypes(small_doctor):
    assert coding.check_coding(CUDA) == "plain torch and Triton's kernels decode to the CPU's bits"


def test_doctor_fails_for_wrong_kernels_but_not_for_a_triton_that_does_not_run(small_doctor, plant):
    plant("a function that Triton lacks")
    assert "Triton does not work here" in coding.check_coding(CUDA)
    plant("a fused multiply-add")
    with pytest.raises(Mismatch, match="other bits"):
        coding.check_coding(CUDA)
