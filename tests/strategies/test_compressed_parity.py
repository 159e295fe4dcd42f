"""Compressed gradients over rows and over processes are the same bits, whatever the compressor, the feedback and the reducer."""

from functools import partial

import pytest

from disttrain.compression import (
    EF14,
    EF21,
    EF21SGDM,
    QSGD,
    BlockTopK,
    EControl,
    Identity,
    Int8,
    NoFeedback,
    PowerSGD,
    RandK,
    ScaledSign,
    TopK,
)
from tests.compression import drive
from tests.strategies.trained import every_size

every_reducer = pytest.mark.parametrize("reducer", [pytest.param("gather", marks=pytest.mark.slow), "two_phase"])
compressed = partial(partial, drive.compressed)


@every_size
@every_reducer
def test_every_feedback(parity, reducer, size):
    feedbacks = (NoFeedback(), EF14(), EF21(), EF21SGDM(eta=0.3), EControl())
    parity(*(compressed(BlockTopK(ratio=8 / 64, block=64), feedback, reducer) for feedback in feedbacks), sizes=(size,))


@every_reducer
def test_every_compressor(parity, reducer):
    biased = (Int8(), ScaledSign(), TopK(ratio=0.1), RandK(ratio=0.2))
    pairs = [*((each, EF14()) for each in biased), (QSGD(), NoFeedback())]
    parity(*(compressed(*pair, reducer) for pair in pairs), sizes=(3,))


@every_size
def test_what_is_all_reduced(parity, size):
    parity(
        compressed(Identity()),
        compressed(PowerSGD(rank=2), EF14()),
        compressed(PowerSGD(rank=2), EF21()),
        compressed(BlockTopK(ratio=8 / 64, block=64), EF21(), "gather", warmup_steps=3),  # in the warm-up
        tolerance=1e-6,
        sizes=(size,),
    )


@pytest.mark.slow
def test_two_buckets_in_flight(parity):
    parity(compressed(BlockTopK(ratio=4 / 64, block=64), EControl(), "gather"), sizes=(3,), wide=True)
