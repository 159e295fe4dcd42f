"""What rows hear, all at once and a few rows at a time."""

import pytest
import torch

from disttrain.strategies.topology import CompleteConfig, OnePeerExponentialConfig, RandomMatchingConfig
from disttrain.worlds import MixingRound, StackedWorld, stacked_world


@pytest.mark.parametrize("heard_bytes", [1, 100, 1 << 20])
@pytest.mark.parametrize("config", [CompleteConfig(), OnePeerExponentialConfig(), RandomMatchingConfig()])
def test_a_few_rows_at_a_time_is_the_same_as_all_at_once(monkeypatch, config, heard_bytes):
    monkeypatch.setattr(stacked_world, "RECEIVED_BYTES", heard_bytes)
    x, round = torch.randn(7, 5, generator=torch.Generator().manual_seed(0)), config.build(7).round(1)
    whole, by_rows = StackedWorld(7), StackedWorld(7)
    parts = list(by_rows.exchange_by_rows(x, round))
    assert torch.equal(torch.cat([received for _, received in parts]), whole.exchange(x, round))
    assert [row for rows, _ in parts for row in range(7)[rows]] == list(range(7))
    assert by_rows.traffic == whole.traffic
    assert all(len(received) == 1 or received.numel() * received.element_size() <= heard_bytes for _, received in parts)


def test_nobody_hears_anything():
    parts = list(StackedWorld(3).exchange_by_rows(torch.zeros(3, 5), MixingRound(torch.empty(3, 0, dtype=torch.int64))))
    assert [received.shape[1:] for _, received in parts] == [(0, 5)] * len(parts)
    assert sum(len(received) for _, received in parts) == 3
