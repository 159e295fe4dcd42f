"""Notes the GPUs that each thread touches. Touching a GPU opens a CUDA context on it, which takes some 500 MB.

The worker trains on ``cuda:1``, because a new thread's current device is ``cuda:0``. The rules are those of
``c10/cuda/CUDAFunctions.cpp``: selecting a device touches it, but restoring the earlier one after a guard does not.
"""

import threading
from typing import Any

import torch

from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.trace import OWN_GPU

CUDA = torch.device("cuda", OWN_GPU)


class _Current(threading.local):
    index = 0


_current = _Current()


def current_device() -> int:
    return _current.index


def index_of(device: Any) -> int:
    """Returns the number of a GPU. Without one, as in ``"cuda"`` or None, it is the thread's current device."""
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return _current.index if index is None else index


def touch(device: Any) -> None:
    RECORDER.touch(index_of(device))


def set_device(device: Any) -> None:
    _current.index = index_of(device)
    touch(device)


def _exchange_device(index: int) -> int:
    before = _current.index
    if index not in (-1, before):
        set_device(index)
    return before


def _maybe_exchange_device(index: int) -> int:
    before = _current.index
    if index != -1:
        _current.index = index
    return before


def install() -> None:
    torch.cuda.device_count = lambda: OWN_GPU + 1
    torch.cuda.current_device = current_device
    torch.cuda.set_device = set_device
    torch.cuda._exchange_device = _exchange_device
    torch.cuda._maybe_exchange_device = _maybe_exchange_device
    set_device(CUDA)  # as every script does
