"""A fake GPU on which the product may launch its fused kernels. Its memory is the CPU's, so Triton's interpreter can run them."""

import os
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

from disttrain.compression.row_column import launches, on_gpu
from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine


@contextmanager
def gpu_for_kernels():
    """Yields the GPU of a process that has checked no kernel yet."""
    launches._uploaded.cache_clear()
    with (
        machine(FakeCuda()) as gpu,
        patch.dict(os.environ, {on_gpu.SWITCH: "1", "LOCAL_RANK": "0"}),
        patch.multiple(on_gpu, _passed={}, _in_plain_torch=set()),
        patch("torch.cuda.device", nullcontext),
    ):
        yield gpu
