"""The fast ways of a CPU give the bits of the plain torch expressions, which other devices use."""

import shutil
import sys
from functools import cache
from math import prod

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import LowBit, ScaledSign, native, quantize, sign_kernels, vector_passes, zeros
from disttrain.core.tensors import LARGE_BYTES, fresh_zeros

SPECIAL = [0.0, -0.0, 1.0, -1.0, 1e-40, -1e-40, 1e-7, torch.inf, -torch.inf, torch.nan]


def assert_same(ours, plain):
    torch.testing.assert_close(ours, plain, rtol=0, atol=0, equal_nan=True)


def with_zeros(shape, ratio, seed):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=generator) * (torch.rand(shape, generator=generator) >= ratio)


@pytest.mark.parametrize("shape", [(0,), (70,), (1, 1, 70), (3, 70), (0, 70), (2, 0)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64])
def test_passes_are_their_torch_expressions(monkeypatch, dtype, shape):
    monkeypatch.setitem(vector_passes.CHUNK_ENTRIES, "cpu", 32)
    x = torch.tensor(SPECIAL, dtype=dtype)[torch.randint(len(SPECIAL), (*shape, 2))][..., 0]  # not contiguous
    assert_same(vector_passes.is_zero(x), x == 0)
    assert vector_passes.num_zeros(x) == (x == 0).sum()
    assert_same(vector_passes.is_at_least(x, 0), x >= 0)
    assert_same(vector_passes.count(x > 0), (x > 0).sum(-1))
    assert_same(vector_passes.all_along(x != 1), (x != 1).all(-1))
    assert_same(vector_passes.fill_(x.float().clone(), x > 0, 2.0**-100), x.float().masked_fill(x > 0, 2.0**-100))


def test_large_zeros_are_aligned_as_torchs_own():
    like = torch.empty(2, LARGE_BYTES // 8 + 1, dtype=torch.bfloat16)
    made = fresh_zeros(like, torch.float32)
    assert_same(made, torch.zeros_like(like, dtype=torch.float32))
    assert made.data_ptr() % 64 == 0


@settings(max_examples=40)
@given(
    st.sampled_from([ScaledSign(block=8), ScaledSign(block=64), ScaledSign(block=7), LowBit(bits=2, block=16)]),
    st.integers(0, 700),
    st.sampled_from([0.0, 0.02, 0.5, 0.95]),
    st.sampled_from([None, [0.1, 0.9, 0.0]]),
    st.booleans(),
)
def test_a_cpu_codes_as_other_devices_do(compressor, d, zeros_ratio, weights, diverges):
    x, before = with_zeros((2, 3, d), zeros_ratio, seed=d), with_zeros((2, 3, d), 0.1, seed=d + 1)
    x[0, 1, :1] = torch.nan if diverges else 1.0

    def results():
        payloads, own, mean = compressor.encode(x), before.clone(), before[:, 0].clone()
        compressor.add_decoded_(own, payloads, -1.0)
        compressor.add_decoded_mean_(mean, payloads, weights)
        return payloads[1], compressor.decode(payloads, d), own, mean

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vector_passes.CHUNK_ENTRIES, "cpu", 1024)
        without_kernels = results()
        patch.setattr(sign_kernels, "LEAST_ENTRIES", 1)
        with_kernels = results()
        for module in (vector_passes, quantize, sign_kernels, zeros):
            patch.setattr(module, "is_on_cpu", lambda _: False)
        plain = results()
    assert_same(without_kernels, plain)
    assert_same(with_kernels, plain)


@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler")
def test_long_vectors_of_signs_take_the_compiled_loops(monkeypatch):
    monkeypatch.setattr(quantize, "unpack", None)
    monkeypatch.setattr(ScaledSign, "odd", None)
    x = torch.tensor([2.0, -2.0]).repeat(sign_kernels.LEAST_ENTRIES)
    ScaledSign().add_decoded_(x, ScaledSign().encode(x), -1.0)
    assert not x.any()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux compiles")
@pytest.mark.parametrize("compiler", ["/nowhere/cc", "false"])
def test_without_a_working_compiler_torch_does_it_and_the_user_is_told(monkeypatch, caplog, compiler):
    monkeypatch.setattr(native, "COMPILER", (compiler,))
    monkeypatch.setattr(sign_kernels, "library", cache(sign_kernels.library.__wrapped__))
    x = torch.tensor([2.0, -2.0]).repeat(sign_kernels.LEAST_ENTRIES)
    ScaledSign().add_decoded_(x, ScaledSign().encode(x), -1.0)
    assert not x.any()
    assert caplog.text.count("install gcc") == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux compiles")
def test_a_folder_that_forbids_running_code_is_not_blamed_on_the_compiler(monkeypatch, caplog):
    def refuse(path):
        raise OSError(f"{path}: failed to map segment from shared object")  # as dlopen says on a mount with noexec

    monkeypatch.setattr(native, "COMPILER", ("true",))
    monkeypatch.setattr(sign_kernels.ctypes, "CDLL", refuse)
    assert sign_kernels.library.__wrapped__() is None
    assert "set TMPDIR" in caplog.text
    assert "install gcc" not in caplog.text


def test_a_short_payload_is_an_error_and_no_read_beyond_its_end():
    x = torch.ones(sign_kernels.LEAST_ENTRIES)
    with pytest.raises(RuntimeError):
        ScaledSign().add_decoded_(x, ScaledSign().encode(x)[:100])


@settings(max_examples=60)
@given(
    st.sampled_from([(200,), (50, 1), (100, 2), (40, 3, 2)]), st.lists(st.sampled_from([0, 0.01, 0.5]), min_size=4, max_size=4)
)
def test_entries_rest_in_whole_rows_or_if_they_are_many(shape, ratios):
    rows = [with_zeros(shape, ratio, seed) for seed, ratio in enumerate(ratios[:2])]
    for row, ratio in zip(rows, ratios[2:], strict=True):
        row[:1] *= ratio
    expected = []
    for zero in (row.view(shape[0], -1) == 0 for row in rows):
        whole_rows = zero & zero.all(1, keepdim=True) & (prod(shape[1:]) > 1)
        expected.append((zero if zero.sum() >= max(2, zero.numel() / 32) else whole_rows).flatten())
    found = zeros.at_rest(torch.stack(rows).flatten(1), shape)
    assert torch.equal(torch.stack(expected), torch.zeros(2, prod(shape), dtype=torch.bool) if found is None else found)
