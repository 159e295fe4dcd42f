"""Strategies and compressors over stacked workers on a fake GPU: they mix no devices, and need few kernels and host waits."""

import pytest
import torch

from disttrain.compression import compressors, feedbacks
from disttrain.core.parameters import lay_out
from disttrain.strategies import CompressedConfig, strategies
from disttrain.worlds import StackedWorld
from tests.fake_cuda import FakeCuda
from tests.strategies.gpu_steps import STEPS, drive


@pytest.mark.parametrize("name", [name for name in strategies.names() if name != "auto"])
def test_strategies_compute_on_one_device_and_seldom_wait_for_it(name):
    config = strategies[name]
    with FakeCuda() as gpu:
        result, counts = drive(gpu, config(**({"period": 3} if "period" in config.model_fields else {})).build())
        assert result.is_cuda
        assert result.isfinite().all()
    kernels, waits = (sorted(each) for each in zip(*counts, strict=True))
    of_gradients = {"compressed": 450, "quantized": 450, "ef21": 650, "econtrol": 650}
    most = of_gradients.get(name, 60)  # inside a round, plain SGD has four of them
    assert kernels[STEPS // 2] <= most
    assert waits[STEPS // 2] <= 1
    assert waits[-1] <= 4  # at the end of a round


def gpt(num_layers, width=16):
    """The shapes of GPT-2's parameters: 148 tensors if it has twelve layers."""
    layer = {"norm": (width,), "norm_bias": (width,), "qkv": (3 * width, width), "qkv_bias": (3 * width,), "out": (width, width),
             "out_bias": (width,), "norm2": (width,), "norm2_bias": (width,), "up": (4 * width, width), "up_bias": (4 * width,),
             "down": (width, 4 * width), "down_bias": (width,)}  # fmt: skip
    layers = {f"{number}.{name}": shape for number in range(num_layers) for name, shape in layer.items()}
    return {"tokens": (100, width), "places": (32, width), "norm": (width,), "norm_bias": (width,)} | layers


def exchange(gpu, config, shapes, workers=2):
    """Leaves in ``gpu`` what the second exchange of all gradients did."""
    layout, strategy = lay_out([(name, torch.empty(shape)) for name, shape in shapes.items()]), config.build()
    x = torch.linspace(-1, 1, layout.d).repeat(workers, 1).to("cuda")
    strategy.begin(x, layout, StackedWorld(workers))
    for _ in range(2):
        gpu.forget()
        strategy.reduce(layout.params, [param.flat(x) for param in layout.params])
        assert strategy.before_step()


@pytest.mark.slow
@pytest.mark.parametrize("name", compressors.names())
def test_compressors_launch_no_more_kernels_for_more_layers(name):
    config = CompressedConfig(compressor=compressors[name](), feedback=feedbacks["none"]())
    with FakeCuda() as gpu:
        exchange(gpu, config, gpt(2))
        few = gpu.kernels.copy()
        exchange(gpu, config, gpt(4))
    assert gpu.kernels == few
    assert len(gpu.waits) <= 2, gpu.waits


@pytest.mark.parametrize(("workers", "most"), [(2, 735), (8, 1480)])  # a tenth of what it was when each was compressed alone
def test_an_exchange_of_148_tensors_launches_few_kernels(workers, most):
    shapes = gpt(12)
    with FakeCuda() as gpu:
        exchange(gpu, CompressedConfig(), shapes, workers)
    assert len(shapes) == 148
    assert gpu.kernels.total() < most
    assert len(gpu.waits) == 1, gpu.waits  # whether all gradients were finite
