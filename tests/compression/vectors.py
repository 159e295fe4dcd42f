"""Every compressor, and vectors as they may meet them: of any size and dtype, with ties, denormals and heavy tails."""

from hypothesis import strategies as st

from disttrain.compression import QSGD, BlockTopK, Cast, Identity, Int8, LowBit, RandK, ScaledSign, TopK
from disttrain.compression.checks.inputs import (
    DTYPES,
    KINDS,
    SEEDS as SEEDS,
    TrialInput,
    decoded as decoded,
    gaussian as gaussian,
    keys as keys,
)

COMPRESSORS = {
    "identity": Identity(),
    "bf16": Cast(dtype="bf16"),
    "fp16": Cast(dtype="fp16"),
    "fp64": Cast(dtype="fp64"),
    "top_k": TopK(ratio=0.1),
    "top_k fp32": TopK(ratio=0.3, values="fp32"),
    "top_k fp16": TopK(ratio=0.2, values="fp16"),
    "block_top_k 3 of 16": BlockTopK(ratio=3 / 16, block=16),
    "block_top_k 5 of 256": BlockTopK(ratio=5 / 256, block=256, values="fp32"),
    "block_top_k of few": BlockTopK(ratio=3 / 300, block=300),
    "block_top_k of many": BlockTopK(ratio=7 / 4099, block=4099),
    "rand_k": RandK(ratio=0.2),
    "rand_k unbiased": RandK(ratio=0.2, unbiased=True),
    "sign": ScaledSign(block=16),
    "int8": Int8(block=16),
    "low_bit 2": LowBit(bits=2, block=16),
    "low_bit 4": LowBit(bits=4),
    "block_top_k 2bit": BlockTopK(ratio=4 / 16, block=16, values="2bit"),
    "qsgd 2": QSGD(bits=2, block=16),
    "qsgd 4": QSGD(bits=4),
    "qsgd 8": QSGD(bits=8, block=64),
    "top_k int8": TopK(ratio=0.3, values="int8"),
    "block_top_k qsgd": BlockTopK(ratio=4 / 16, block=16, values="qsgd"),
    "block_top_k sign": BlockTopK(ratio=4 / 16, block=16, values="sign"),
    "rand_k qsgd": RandK(ratio=0.4, unbiased=True, values="qsgd"),
}
SPARSE = {name: each for name, each in COMPRESSORS.items() if "_k" in name}
RANDOM = {name: each for name, each in COMPRESSORS.items() if each.is_random}


def block_of(compressor):
    """Entries of a block, of the kept ones' blocks, or any number."""
    return getattr(compressor, "block", None) or getattr(getattr(compressor, "values", None), "block", 7)


def shapes_for(compressor):
    block = block_of(compressor)
    return [(d,) for d in sorted({0, 1, 2, block - 1, block, block + 1, 2 * block, 13, 97, 211, 291})]


def magnitudes_of(compressor):
    """From the largest error of a denormal number, up to entries whose squares overflow."""
    return (2.0**-25, 6e4) if "fp16" in str(compressor) else (2.0**-126, 1e31)


@st.composite
def rows(draw, compressor, kinds=KINDS, dtypes=DTYPES):
    """``[L, d]``, one to three rows of few to many entries."""
    shape = draw(st.sampled_from(shapes_for(compressor)))
    kind = draw(st.sampled_from(kinds))
    dtype = draw(st.sampled_from(dtypes))
    return TrialInput(shape, *magnitudes_of(compressor), kind, dtype, draw(st.integers(1, 3)), draw(SEEDS)).vectors()
