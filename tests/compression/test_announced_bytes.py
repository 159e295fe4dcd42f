"""A strategy says at the start what a step will send: that many bytes travel."""

import pytest
import torch

from disttrain.compression import Int8, PowerSGD, ScaledSign, TopK
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.core.parameters import lay_out
from disttrain.worlds import StackedWorld


@pytest.mark.parametrize("compressor", [PowerSGD(rank=2), Int8(), ScaledSign(), TopK(ratio=0.1)], ids=str)
def test_an_exchange_sends_the_bytes_that_were_announced(compressor):
    world, mean = StackedWorld(3), CompressedMean(CompressedMeanConfig(compressor=compressor))
    layout = lay_out([("weight", torch.zeros(40, 30)), ("bias", torch.zeros(30))])
    mean.begin(layout, world, torch.float32, torch.device("cpu"), seed=0)
    before = world.traffic.wire_bytes
    mean.compress(world, layout.params, [torch.randn(3, param.numel) for param in layout.params])
    assert world.traffic.wire_bytes - before == pytest.approx(mean.wire_bytes, rel=0.02)  # and some flags
