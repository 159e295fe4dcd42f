"""A coordinator's means, against the weighted mean of the decoded payloads."""

import math

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import Int8, ScaledSign, TopK
from disttrain.compression.means.codecs import VectorRun, compressor_of_mean
from disttrain.hub.averaging import coordinator_mean
from disttrain.hub.averaging.coordinator_mean import PayloadAverager, codec_spec_for
from disttrain.hub.protocol.messages import CodecSpec
from disttrain.worlds.weighing import Weights
from tests.compression.payloads import COMPRESSORS, SIZES, as_bytes, averager_for, decoded, encoded


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)
@pytest.mark.parametrize("work", [None, [1.0, 0.0, 5.0, 2.0]])
def test_all_means_together_lack_only_one_rounding_error(compressor, work, monkeypatch):
    monkeypatch.setattr(coordinator_mean, "MOST_STACKED", 1000)
    torch.manual_seed(0)
    (averager, recipe), owed, errors = averager_for(compressor, work is not None), 0, []
    weights = torch.tensor(work or [1.0] * 4) / sum(work or [1.0] * 4)
    for _ in range(30):
        payloads = [encoded(compressor, torch.randn(sum(SIZES)), work and work[site]) for site in range(4)]
        exact = weights @ torch.stack([decoded(compressor, each) for each in payloads])
        mean, heard_work = averager.mean(payloads)
        averager.commit()
        assert (len(mean), heard_work) == (recipe.mean_bytes, work)
        owed = owed + exact - decoded(compressor_of_mean(compressor), mean)
        errors.append(float(owed.norm() / exact.norm()))
    assert max(errors) < (0.4 if isinstance(compressor, TopK) else 0.15)  # without feedback, it would grow fivefold


def test_a_mean_that_does_not_stand_leaves_no_error_and_an_entry_at_rest_stays():
    torch.manual_seed(0)
    sign, x = ScaledSign(), torch.randn(3, sum(SIZES))
    averager, _ = averager_for(sign)
    first = bytes(averager.mean([encoded(sign, each) for each in x])[0])
    assert bytes(averager.mean([encoded(sign, each) for each in x])[0]) == first
    averager.commit()
    assert bytes(averager.mean([encoded(sign, each) for each in x])[0]) != first
    x[:, 100:2000] = 0
    mean = decoded(compressor_of_mean(sign), averager.mean([encoded(sign, each) for each in x])[0])
    assert not mean[100:2000].any()
    assert mean[2000:].any()


@given(st.lists(st.sampled_from([0.0, 1.0, 3.0, 1e6]), min_size=1, max_size=5), st.sampled_from(["float32", "float64"]))
@settings(max_examples=20, derandomize=True, deadline=None)
def test_plain_floats_get_the_bits_that_sites_would_compute(work, dtype):
    x = torch.randn(len(work), 33, dtype=getattr(torch, dtype), generator=torch.Generator().manual_seed(0))
    messages = torch.cat([x, torch.tensor(work, dtype=torch.float64)[:, None].view(x.dtype)], dim=1)
    recipe = CodecSpec(dtype=dtype, vectors=((1, 33),), has_work=True, mean_bytes=x[0].nbytes)
    mean, heard_work = PayloadAverager(recipe).mean([as_bytes(each) for each in messages])
    assert (bytes(mean), heard_work) == (as_bytes(Weights.of(work).mean_of(x)), work)


def test_the_guards_see_a_deltas_length_and_what_is_not_finite():
    int8, x = Int8(), torch.randn(sum(SIZES))
    averager, _ = averager_for(int8, has_work=True)
    assert averager.norm_of(encoded(int8, x, 1.0)) == pytest.approx(float(x.norm()), rel=0.01)
    assert math.isnan(averager.norm_of(encoded(int8, x, -1.0)))
    assert math.isnan(averager.norm_of(encoded(int8, x * math.inf, 1.0)))


def test_a_mean_has_four_bits_or_as_many_as_the_payloads_and_a_users_compressor_gets_none():
    class Own(Int8):
        pass

    assert [compressor_of_mean(each).name for each in COMPRESSORS] == ["low_bit", "low_bit", "int8", "int8", "low_bit", "cast"]
    assert codec_spec_for(Own(), [VectorRun(1, 8)], torch.float32) is None


@given(st.randoms(use_true_random=False))
def test_a_damaged_sparse_payload_has_a_norm_or_is_left_out(random):
    compressor = TopK(ratio=0.1)
    averager, _ = averager_for(compressor)
    payload = bytes(random.choice((0, 255, 37)) for _ in range(8))
    damaged = (payload * 1000)[: len(encoded(compressor, torch.ones(sum(SIZES))))]
    if math.isfinite(averager.norm_of(damaged)):
        assert averager.mean([damaged])[0]
