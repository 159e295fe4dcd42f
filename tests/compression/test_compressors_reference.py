"""Compressors against plain numpy; and their payloads: how many bytes, and that no more comes out than was put in."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import QSGD, BlockTopK, Cast, Identity, Int8, LowBit, RandK, ScaledSign, TopK
from disttrain.core import random
from tests.compression.vectors import COMPRESSORS, SEEDS, decoded, gaussian, keys
from tests.reference import compressors as reference

few = settings(max_examples=15)
SIZES = st.sampled_from([0, 1, 2, 15, 16, 17, 97, 300, 301, 600])


def bits(d):
    return random.bits(keys(1), d)[0].tolist()


def draws(d):
    return random.uniform(keys(1), d)[0].double().numpy()


REFERENCES = {
    "identity": (Identity(), lambda x: x),
    "bf16": (Cast(dtype="bf16"), reference.bf16),
    "fp16": (Cast(dtype="fp16"), reference.fp16),
    "top_k": (TopK(ratio=0.1), lambda x: reference.bf16(reference.top_k(x, max(1, round(0.1 * len(x)))))),
    "top_k int8": (
        TopK(ratio=0.01, values="int8"),
        lambda x: reference.int8(reference.top_k(x, max(1, round(0.01 * len(x)))), 1000),
    ),
    "block_top_k 1 of 32": (BlockTopK(ratio=1 / 32, block=32, values="fp32"), lambda x: reference.block_top_k(x, 1, 32)),
    "block_top_k bf16": (BlockTopK(ratio=3 / 16, block=16), lambda x: reference.bf16(reference.block_top_k(x, 3, 16))),
    "block_top_k of few": (BlockTopK(ratio=4 / 300, block=300, values="fp32"), lambda x: reference.block_top_k(x, 4, 300)),
    "block_top_k of many": (BlockTopK(ratio=9 / 5000, block=5000, values="fp32"), lambda x: reference.block_top_k(x, 9, 5000)),
    "rand_k": (RandK(ratio=0.2), lambda x: reference.rand_k(x, max(1, round(0.2 * len(x))), bits(len(x)))),
    "rand_k unbiased": (
        RandK(ratio=0.2, unbiased=True),
        lambda x: reference.rand_k(x, k := max(1, round(0.2 * len(x))), bits(len(x)), len(x) / k),
    ),
    "sign": (ScaledSign(block=16), lambda x: reference.scaled_sign(x, 16)),
    "int8": (Int8(block=64), lambda x: reference.int8(x, 64)),
    "qsgd 2": (QSGD(bits=2, block=16), lambda x: reference.qsgd(x, 1, 16, draws(len(x)))),
    "qsgd 4": (QSGD(bits=4, block=256), lambda x: reference.qsgd(x, 7, 256, draws(len(x)))),
    "qsgd 8": (QSGD(bits=8, block=64), lambda x: reference.qsgd(x, 127, 64, draws(len(x)))),
}


@pytest.mark.parametrize(("compressor", "expected"), REFERENCES.values(), ids=REFERENCES)
@few
@given(d=SIZES, seed=SEEDS, power=st.sampled_from([1, 3]))
def test_it_is_the_reference(compressor, expected, d, seed, power):
    x = (gaussian(1, d, seed=seed) ** power).float()
    ours, theirs = decoded(compressor, x)[0].double().numpy(), expected(x[0].double().numpy())
    differ = np.abs(ours - theirs) > 2e-6 * np.abs(x[0].numpy()).max(initial=0)
    # Float32 may see a number on the other side of a half, or of a draw: one of six hundred by chance.
    assert differ.sum() <= (1 if isinstance(compressor, Int8 | QSGD) else 0)


@pytest.mark.parametrize(("bits", "spacing"), [(2, 0.9957), (4, 0.3352)])
@pytest.mark.parametrize("d", [1, 15, 17, 301])
def test_few_bits_are_the_reference(bits, spacing, d):
    """With fixed vectors: an entry that float32 sees on the other side of a border would change its whole block's scale."""
    x = (gaussian(1, d) ** 3).float()
    expected = reference.low_bit(x[0].double().numpy(), 2**bits, spacing, 16)
    np.testing.assert_allclose(decoded(LowBit(bits=bits, block=16), x)[0].numpy(), expected, rtol=1e-5)


@pytest.mark.parametrize(("bits", "least"), [(2, 0.1188), (4, 0.01154)])
def test_few_bits_round_normal_entries_as_well_as_even_levels_can(bits, least):
    x = gaussian(1, 2**16).float()
    assert float((decoded(LowBit(bits=bits), x) - x).square().mean()) == pytest.approx(least, rel=0.05)


@pytest.mark.parametrize(
    ("compressor", "d", "num_bytes"),
    [
        (Identity(), 1000, 1 + 4000),
        (Cast(dtype="bf16"), 1000, 1 + 2000),
        (Cast(dtype="fp16"), 0, 1),
        (TopK(ratio=0.01), 10_000, 1 + 200 + 107),
        (TopK(ratio=0.01), 3, 1 + 2 + 1),
        (TopK(ratio=0.01), 0, 1),
        (BlockTopK(ratio=3 / 256, block=256), 2560, 1 + 60 + 32),
        (BlockTopK(ratio=3 / 256, block=256), 2562, 1 + 64 + 33),
        (BlockTopK(ratio=5 / 4096, block=4096, values="fp32"), 8192, 1 + 40 + 15),
        (BlockTopK(ratio=5 / 4096, block=4096, values="fp32"), 8193, 1 + 44 + 16),
        (BlockTopK(ratio=6 / 4097, block=4097), 4097, 1 + 12 + 9),
        (RandK(ratio=0.1), 100, 1 + 40 + 8),
        (LowBit(bits=2), 257, 1 + 2 * 4 + 65),
        (ScaledSign(block=1024), 1025, 1 + 2 * 4 + 129),
        (Int8(block=256), 257, 1 + 2 * 4 + 257),
        (QSGD(bits=2, block=256), 257, 1 + 2 * 4 + 65),
        (QSGD(bits=4, block=256), 257, 1 + 2 * 4 + 129),
        (QSGD(bits=8, block=256), 257, 1 + 2 * 4 + 257),
        (TopK(ratio=0.1, values="int8"), 1000, 1 + 2 * 4 + 100 + 66),
        (BlockTopK(ratio=8 / 64, block=64, values="qsgd"), 128, 1 + 4 + 16 + 10),
        (BlockTopK(ratio=16 / 256, block=256, values="sign"), 25_600, 1 + 2 * 4 + 200 + 1200),
    ],
    ids=str,
)
def test_payloads_have_these_bytes(compressor, d, num_bytes):
    assert compressor.payload_bytes(d) == num_bytes
    assert compressor.encode(gaussian(1, d), keys(1)).numel() == num_bytes


LEVELS = {"sign": (16, 2), "int8": (16, 255), "qsgd 2": (16, 3), "qsgd 4": (256, 15), "qsgd 8": (64, 255)}


@pytest.mark.parametrize("name", LEVELS)
def test_a_block_holds_no_more_values_than_its_bits_can_tell(name):
    block, levels = LEVELS[name]
    for part in decoded(COMPRESSORS[name], gaussian(1, 4000, dtype=torch.float32))[0].split(block):
        assert len(part.unique()) <= levels


@pytest.mark.parametrize("name", [name for name in COMPRESSORS if "_k" in name])
def test_no_more_entries_come_out_than_are_kept(name):
    compressor, x = COMPRESSORS[name], gaussian(3, 5000, dtype=torch.float32)
    assert (decoded(compressor, x).count_nonzero(-1) <= compressor.kept(5000)).all()
    assert compressor.kept(5000) <= 0.4 * 5000


@pytest.mark.parametrize("name", [name for name in COMPRESSORS if name not in ("identity", "fp64")])
def test_fewer_bytes_than_float32_would_take(name):
    assert COMPRESSORS[name].payload_bytes(100_000) < 0.65 * 400_000


def test_a_key_is_all_that_rand_k_says_about_places():
    x = gaussian(1, 5000)
    payload = RandK(ratio=0.2).encode(x, keys(1))[0]
    assert payload[-8:].clone().view(torch.int64).item() == int(keys(1))


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: Cast(dtype="int8"), "dtype\n.*'bf16', 'fp16', 'fp32' or 'fp64'"),
        (lambda: Int8(block=0), "block\n.*greater than or equal to 1"),
        (lambda: Int8(block=4097), "block\n.*less than or equal to 4096"),
        (lambda: QSGD(bits=3), "bits\n.*2, 4 or 8"),
        (lambda: QSGD(bits=4, block=0), "block\n.*greater than or equal to 1"),
        (lambda: ScaledSign(block=0), "block\n.*greater than or equal to 1"),
        (lambda: TopK(ratio=0.0), "ratio\n.*greater than 0"),
        (lambda: RandK(ratio=1.5), "ratio\n.*less than or equal to 1"),
        (lambda: BlockTopK(ratio=0.001), "ratio=0.001 of block=100 is less than half an entry: use block ≥ 1000"),
        (lambda: RandK(ratio=0.1, unbiased=True, values="int8"), "exact or unbiased: fp32 or qsgd, not int8"),
        (lambda: RandK(ratio=0.1, unbiased=True, values="bf16"), "exact or unbiased"),
    ],
)
def test_impossible_settings_are_refused(build, message):
    with pytest.raises(ValueError, match=message):
        build()
