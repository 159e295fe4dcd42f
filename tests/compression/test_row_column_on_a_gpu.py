"""An exchange of ``row_column`` on a fake GPU, in plain torch: its means, and what it launches, reads, writes and allocates."""

import math

import pytest
import torch
from torch.utils._pytree import tree_leaves

from disttrain.cli.planning.prediction import EventRecordingWorld
from disttrain.compression import EF14, EControl, RowColumn, vector_passes
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.core.parameters import lay_out
from tests.compression.vectors import gaussian
from tests.fake_cuda import CudaTensor, FakeCuda


class CountingBytes(FakeCuda):
    """Also adds up the bytes of every launch's operands and results."""

    moved_bytes = 0

    def call(self, function, args, kwargs):
        launches, result = self.kernels.total(), super().call(function, args, kwargs)
        if self.kernels.total() > launches:
            read = args[1:] if function is torch.ops.aten.copy_.default else args
            self.moved_bytes += sum(each.host.nbytes for each in tree_leaves((read, result)) if isinstance(each, CudaTensor))
        return result


def payloads_of(compressor, d, senders):
    """Returns payloads ``[2, senders, bytes]`` of vectors with zeros. One sender of the second was not finite."""
    x = gaussian(2, senders, d).float() * torch.logspace(-3, 3, senders)[:, None]
    x[..., ::7] = 0
    x[..., -100:] = 0  # whole rows, whose scale is zero
    x[1, -1, 5] = math.nan
    return compressor.encode(x)


@pytest.mark.parametrize("chunk_entries", [1, 2**25])
@pytest.mark.parametrize(("senders", "bits"), [(1, 3), (2, 2), (3, 1), (4, 4)])
def test_a_gpu_decodes_a_mean_to_the_bits_of_a_cpu(monkeypatch, senders, bits, chunk_entries):
    monkeypatch.setattr(vector_passes, "CHUNK_ENTRIES_ELSEWHERE", chunk_entries)
    compressor, d = RowColumn(bits=bits).for_shape((257, 40)), 257 * 40
    payloads, expected = payloads_of(compressor, d, senders), torch.zeros(2, d)
    compressor.add_decoded_mean_(expected, payloads)
    with FakeCuda():
        in_order, in_any = (compressor.decode_mean(payloads.cuda(), d, torch.float32, each).cpu() for each in (False, True))
    assert torch.equal(in_order[0].view(torch.int32), expected[0].view(torch.int32))  # with the signs of zeros
    assert in_order[1].isnan().all()
    torch.testing.assert_close(in_any, expected, equal_nan=True)


def exchange_on_a_gpu(feedback, hosts, shape):
    """Returns a function that makes one worker's exchange of one matrix."""
    layout, world = lay_out([("matrix", torch.empty(shape))]), EventRecordingWorld(hosts)
    g = gaussian(1, layout.d).float().cuda()
    mean = CompressedMean(CompressedMeanConfig(compressor=RowColumn(), feedback=feedback))
    mean.begin(layout, world, g.dtype, g.device, seed=0)
    return lambda: mean.exchange_update(world, layout.params, [g])


@pytest.mark.parametrize(("hosts", "most_launches"), [(2, 80), (8, 141), (64, 140)])
@pytest.mark.parametrize(("feedback", "most_bytes"), [(EControl(), 235), (EF14(), 165)], ids=["econtrol", "ef14"])
def test_launches_and_bytes_for_an_entry_do_not_grow_with_the_hosts(monkeypatch, feedback, most_bytes, hosts, most_launches):
    shape = (64 * 32, 256)
    monkeypatch.setattr(vector_passes, "CHUNK_ENTRIES_ELSEWHERE", math.prod(shape))
    with CountingBytes() as gpu:
        exchange = exchange_on_a_gpu(feedback, hosts, shape)
        gpu.forget()
        gpu.moved_bytes = 0
        exchange()
    assert not gpu.waits
    assert gpu.kernels.total() <= most_launches
    assert gpu.moved_bytes <= most_bytes * math.prod(shape)


@pytest.mark.parametrize("hosts", [2, 8])
def test_temporaries_take_at_most_three_copies_of_the_gradient_beside_the_new_error_and_estimate(hosts):
    with FakeCuda(counts_memory=True) as gpu:
        exchange = exchange_on_a_gpu(EControl(), hosts, (1024, 256))
        before = gpu.allocated_bytes
        with gpu.measuring_memory():
            exchange()
    assert gpu.peak_bytes - before <= (3 + 2) * 4 * 1024 * 256
