"""An exchange on a fake GPU copies no more than a piece of the model, and its results do not depend on what is stacked."""

import pytest
import torch

from disttrain.compression import ScaledSign, vector_passes
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.core.parameters import lay_out
from disttrain.worlds import StackedWorld
from tests.compression.vectors import gaussian
from tests.fake_cuda import FakeCuda


class Listening(StackedWorld):
    """Keeps the messages on the host."""

    def __init__(self, size):
        super().__init__(size)
        self.received = []

    def _call(self, name, x, wire_bytes, primitive):
        self.received.append(x.cpu())
        return primitive(x)


def begun(shapes, world, reducer="gather"):
    """Returns a mean of signs, and a function that makes an exchange. The first row of each parameter is frozen."""
    layout = lay_out([(str(number), torch.empty(shape)) for number, shape in enumerate(shapes)])
    deltas = gaussian(world.size, layout.d).float()
    for param in layout.params:
        param.flat(deltas)[:, : param.shape[-1]] = 0
    deltas, means = deltas.cuda(), torch.zeros(1, layout.d, device="cuda")
    mean = CompressedMean(CompressedMeanConfig(compressor=ScaledSign(), reducer=reducer))
    mean.begin(layout, world, deltas.dtype, deltas.device, seed=0, may_drop=False)

    def exchange():
        mean.compress(world, layout.params, [param.flat(deltas) for param in layout.params], into=means.zero_())
        mean.advance()
        return means

    return mean, exchange


def test_twice_the_layers_need_no_more_temporary_memory_than_their_payloads(monkeypatch):
    monkeypatch.setattr(vector_passes, "CHUNK_ENTRIES_ELSEWHERE", 2 * 64 * 64)

    def temporary_bytes(num_layers):
        with FakeCuda(counts_memory=True) as gpu:
            _, exchange = begun([(64, 64)] * num_layers, StackedWorld(1))
            before = gpu.allocated_bytes
            with gpu.measuring_memory():
                exchange()
            return gpu.peak_bytes - before

    assert temporary_bytes(6) - temporary_bytes(3) < 3 * 64 * 64  # a byte for each entry; a copy of the errors takes four


@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
def test_payloads_means_and_errors_do_not_depend_on_what_is_stacked(monkeypatch, reducer):
    def exchanged(chunk_entries):
        monkeypatch.setattr(vector_passes, "CHUNK_ENTRIES_ELSEWHERE", chunk_entries)
        with FakeCuda():
            world = Listening(2)
            mean, exchange = begun([(16, 32), (8, 8), (16, 32), (8, 8), (16, 32)], world, reducer)
            return [exchange().cpu(), *world.received, *(each.cpu() for each in mean.local.values())]

    with_one_alone = exchanged(2 * (2 * 8 * 8 + 2 * 16 * 32))
    assert all(torch.equal(one, other) for one, other in zip(exchanged(2**25), with_one_alone, strict=True))
