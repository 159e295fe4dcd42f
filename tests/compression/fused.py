"""A GPU on which the product may launch its fused kernels.

Under ``make test-gpu`` it is real. Otherwise its memory is the CPU's, so Triton's interpreter can run them.
"""

import os
import warnings
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

import torch

from disttrain.compression.row_column import launches, on_gpu
from tests.device import ON_A_GPU
from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine


class RealGpu:
    """Tells of the host's waits, as the fake one does."""

    def __init__(self, warned):
        self._warned = warned

    @property
    def waits(self):
        return [each for each in self._warned if "called a synchronizing" in str(each.message)]

    def forget(self):
        self._warned.clear()


@contextmanager
def _real_gpu():
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield RealGpu(warned)
        finally:
            torch.cuda.set_sync_debug_mode("default")


@contextmanager
def _fake_gpu():
    with machine(FakeCuda()) as gpu, patch("torch.cuda.device", nullcontext):
        yield gpu


@contextmanager
def gpu_for_kernels():
    """Yields the GPU of a process that has checked no kernel yet."""
    launches._uploaded.cache_clear()
    with (
        _real_gpu() if ON_A_GPU else _fake_gpu() as gpu,
        patch.dict(os.environ, {on_gpu.SWITCH: "1", "LOCAL_RANK": "0"}),
        patch.multiple(on_gpu, _passed={}, _in_plain_torch=set()),
    ):
        yield gpu
