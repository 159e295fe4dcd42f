"""Robust means, against scipy and against the bounds that they promise."""

import math

import pytest
import torch
from hypothesis import given, settings, strategies as st
from scipy.stats import trim_mean

from disttrain.compression.means.codecs import compressor_of_mean
from disttrain.hub.averaging import coordinator_mean, robust_means
from disttrain.hub.averaging.coordinator_mean import PayloadAverager
from disttrain.hub.averaging.robust_means import MeanConfig
from disttrain.hub.protocol.messages import CodecSpec
from tests.compression.payloads import COMPRESSORS, SIZES, as_bytes, averager_for, decoded, encoded

CLIPPED, TRIMMED, LIMITED = MeanConfig(rule="clipped"), MeanConfig(rule="trimmed"), MeanConfig(max_weight=2.0)
each_config = pytest.mark.parametrize("config", [CLIPPED, TRIMMED, LIMITED], ids=lambda config: config.rule)


def drawn(sites, entries=40):
    return torch.randn(sites, entries, generator=torch.Generator().manual_seed(sites))


@pytest.mark.parametrize(("sites", "trim"), [(5, 0.2), (8, 0.2), (8, 0.25), (10, 0.3), (9, 0.49)])
def test_equal_weights_give_scipys_trimmed_mean(sites, trim, monkeypatch):
    monkeypatch.setattr(robust_means, "MOST_SORTED", 64)
    mean = MeanConfig(rule="trimmed", trim=trim).mean(drawn(sites), [7.0] * sites)
    torch.testing.assert_close(mean, torch.from_numpy(trim_mean(drawn(sites).numpy(), trim)))


def test_five_numbers_give_the_means_of_the_formulas():
    rows, weights = torch.tensor([[1.0], [2.0], [4.0], [8.0], [-100.0]]), [1.0, 2.0, 1.0, 1.0, 50.0]
    assert float(CLIPPED.mean(rows, weights)) == pytest.approx((1 + 2 * 2 + 4 + 4 - 3 * 4) / 8)
    assert float(TRIMMED.mean(rows, weights)) == pytest.approx((1 + 2 * 2 + 4) / 4)
    assert float(LIMITED.mean(rows, weights)) == pytest.approx((1 + 2 * 2 + 4 + 8 - 2 * 100) / 7)


@given(
    st.lists(st.floats(1e-3, 1e6), min_size=2, max_size=11),
    st.floats(0, allow_infinity=False),
    st.floats(width=32, allow_nan=False, allow_infinity=False),
)
@settings(deadline=None)
def test_no_value_and_no_weight_of_one_site_takes_the_mean_beyond_the_others(weights, claim, value):
    sound = drawn(len(weights))
    rows, weights = torch.cat([sound, torch.full_like(sound[:1], value)]), [*weights, claim]
    trimmed = TRIMMED.mean(rows, weights)
    assert ((sound.amin(0) - 1e-5 <= trimmed) & (trimmed <= sound.amax(0) + 1e-5)).all()
    assert CLIPPED.mean(rows, weights).norm() <= 1.001 * sound.norm(dim=1).max()
    assert CLIPPED.limited(weights)[-1] <= 3 * max(weights[:-1])


@each_config
def test_a_site_of_weight_zero_counts_for_nothing(config):
    rows, weights = torch.cat([drawn(5), torch.full((6, 40), math.nan)]), [1.0, 2.0, 3.0, 4.0, 50.0]
    assert torch.equal(config.mean(rows, weights + [0.0] * 6), config.mean(rows[:5], weights))
    assert not config.mean(rows, [0.0] * 11).any()


def test_fewer_than_five_sites_and_a_needless_setting_are_named():
    assert "needs 5 sites" in TRIMMED.shortfall(4)
    assert TRIMMED.shortfall(5) == LIMITED.shortfall(1) == ""
    with pytest.raises(ValueError, match="trim has no effect on a clipped mean"):
        MeanConfig(rule="clipped", trim=0.3)


@each_config
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)
def test_a_coordinator_takes_that_mean_of_the_whole_decoded_payloads(config, compressor, monkeypatch):
    monkeypatch.setattr(coordinator_mean, "MOST_STACKED", 1500)
    rows, work = drawn(6, sum(SIZES)), [1.0, 2.0, 0.0, 1.0, 1.0, 1e9]
    rows[-1, :700] *= 50
    payloads = [encoded(compressor, *each) for each in zip(rows, work, strict=True)]
    mean, counted = PayloadAverager(averager_for(compressor, has_work=True)[1], config).mean(payloads)
    exact, of_mean = (
        config.mean(torch.stack([decoded(compressor, each) for each in payloads]), work),
        compressor_of_mean(compressor),
    )
    torch.testing.assert_close(decoded(of_mean, mean), decoded(of_mean, encoded(of_mean, exact)))
    assert counted == [*work[:-1], config.max_weight or 3.0]


@each_config
def test_a_coordinator_takes_it_of_plain_floats_too(config):
    rows = drawn(5).bfloat16()
    averager = PayloadAverager(CodecSpec(dtype="bfloat16", vectors=((1, 40),), mean_bytes=80), config)
    mean, work = averager.mean([as_bytes(row) for row in rows])
    assert (bytes(mean), work) == (as_bytes(config.mean(rows, [1.0] * 5)), None)
