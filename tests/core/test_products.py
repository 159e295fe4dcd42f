"""What all sites must compute alike, against float64, on a fake GPU that rounds factors as TF32 does."""

from functools import partial

import pytest
import torch

from disttrain.compression import PowerSGD, ScaledSign
from disttrain.compression.means.alike import ALONE
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.core.parameters import lay_out
from disttrain.core.products import lengths, product
from disttrain.optim import COSMOS, SOAP
from disttrain.optim.muon import newton_schulz
from disttrain.strategies.local_updates.outer_step import THIN, isotropic, map_matrices_
from disttrain.strategies.thin_link.defaults import STRIP_WIDTH
from disttrain.worlds import StackedWorld
from tests.compression.vectors import gaussian
from tests.fake_cuda import CUDA, FakeCuda


@pytest.fixture
def gpu():
    torch.set_float32_matmul_precision("high")
    with FakeCuda() as gpu:
        yield gpu
    torch.set_float32_matmul_precision("highest")


def error(found, exact):
    return float((found.cpu().double() - exact).norm() / exact.norm())


@pytest.mark.parametrize("device", ["cuda", "cpu"])
def test_a_product_keeps_the_bits_that_tf32_drops(gpu, device):
    a, b = gaussian(2, 40, 300, seed=0).float(), gaussian(2, 300, 50, seed=1).float()
    exact = a.double() @ b.double()
    assert error(a.cuda() @ b.cuda(), exact) > 1e-4
    assert error(product(a.to(device), b.to(device)), exact) < 1e-6


def test_muon_in_float32_is_not_in_tf32(gpu):
    x = (torch.logspace(0, -2, 16)[:, None] * gaussian(16, 256)).float()
    assert error(newton_schulz(x.cuda(), torch.float32), newton_schulz(x.double(), torch.float64)) < 1e-3


@pytest.mark.parametrize(
    ("make", "rank", "most"),
    [
        (partial(COSMOS, rank=16, ns_dtype="float32"), 48, 1e-3),
        (partial(COSMOS, rank=16, ns_dtype="float32"), 8, 0.1),
        (partial(SOAP, frequency=2), 48, 1e-3),
        (partial(SOAP, frequency=2), 8, 0.1),
    ],
    ids=["cosmos", "cosmos, low rank", "soap", "soap, low rank"],
)
def test_cosmos_and_soap_do_not_scale_up_the_errors_of_tf32(gpu, make, rank, most):
    """Beyond a gradient's rank, they scale up the errors of float32 too, which are a thousand times smaller."""
    left, right = (torch.linalg.qr(gaussian(48, rank, seed=seed).double()).Q for seed in (10, 11))

    def trained(device, dtype):
        weight = torch.nn.Parameter(torch.zeros(48, 48, device=device, dtype=dtype))
        optimizer = make([weight])
        for step in range(4):
            weight.grad = (1e-4 * left @ gaussian(rank, rank, seed=step).double() @ right.T).to(device, dtype)
            optimizer.step()
        return weight.detach()

    assert error(trained("cuda", torch.float32), trained("cpu", torch.float64)) < most


@pytest.mark.parametrize(("rows", "columns", "most"), [(16, 4096, 1e-7), (THIN + 1, 2 * THIN + 2, 1e-4)])
@pytest.mark.parametrize("rank", [1, 1000])
def test_the_isotropic_step_is_that_of_a_cpu_even_for_a_delta_of_low_rank(gpu, rows, columns, most, rank):
    delta = (gaussian(rows, rank, seed=0) @ gaussian(rank, columns, seed=1)).sign().float()
    assert error(isotropic(delta.cuda()), isotropic(delta).double()) < most


def test_strips_are_those_of_a_cpu_and_spare_the_gpu_float64(gpu):
    layout = lay_out([("matrix", torch.empty(300, STRIP_WIDTH + 2))])
    mean = gaussian(1, layout.d).sign().float()
    there = mean.cuda()
    map_matrices_(isotropic, there, layout, CUDA, layout.d, STRIP_WIDTH)
    assert torch.float64 not in gpu.dtypes
    map_matrices_(isotropic, mean, layout, mean.device, layout.d, STRIP_WIDTH)
    assert error(there, mean.double()) < 1e-4


def test_more_adapters_of_one_shape_launch_no_more_kernels(gpu):
    def kernels(number):
        layout = lay_out([(str(each), torch.empty((4, 32) if each % 2 else (32, 4))) for each in range(number)])
        mean = gaussian(1, layout.d).float()
        expected, there = torch.cat([isotropic(param.of(mean[0])).flatten() for param in layout.params]), mean.cuda()
        gpu.forget()
        map_matrices_(isotropic, there, layout, CUDA, model_entries=2**20)
        launched = gpu.kernels.total()
        torch.testing.assert_close(there.cpu()[0], expected)
        return launched

    assert kernels(4) == kernels(40)


@pytest.mark.parametrize("compressor", [ScaledSign(), PowerSGD()])
def test_a_gpu_and_a_cpu_put_parameters_into_a_message_in_the_same_order(gpu, compressor, monkeypatch):
    monkeypatch.setitem(ALONE, "cpu", 100)
    layout = lay_out([(str(number), torch.empty(shape)) for number, shape in enumerate([(32, 16), (8,), (16, 32), (32, 16)])])
    x, received = gaussian(1, layout.d).float(), []

    class Listening(StackedWorld):
        def _call(self, name, x, wire_bytes, primitive):
            received.append(x.cpu())
            return primitive(x)

    for each in (x, x.cuda()):
        mean, world = CompressedMean(CompressedMeanConfig(compressor=compressor)), Listening(1)
        mean.begin(layout, world, x.dtype, each.device, seed=0)
        mean.compress(world, layout.params, [param.flat(each) for param in layout.params])
    assert received
    torch.testing.assert_close(received[: len(received) // 2], received[len(received) // 2 :], rtol=0.01, atol=0.05)


def test_the_length_of_a_long_vector_is_that_in_float64():
    x = torch.full((1, 2**22 + 5), 0.1)
    assert error(lengths(x), x.double().norm(dim=1, keepdim=True)) < 1e-5
