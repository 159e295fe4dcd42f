"""Bridges the differences of torch 2.6 to 2.8. Those in DDP's and FSDP2's inner names are in their routes' `inner.py`."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import torch

LIBUV_TAKES_A_SOCKET = torch.__version__ >= "2.9"
"""Whether torch's usual server for a ``TCPStore`` can listen on a socket that it is given."""
HAS_CHECKPOINT_EXECUTORS = torch.__version__ >= "2.7"
"""Whether the distributed checkpoint's ``async_save`` hands its work to classes of its own."""


class _IdleStream:
    def __init__(self, priority: int = 0) -> None: ...

    def wait_stream(self, stream: Any) -> None: ...

    def wait_event(self, event: Any) -> None: ...

    def record_event(self) -> Any:
        return torch.cpu.Event()


_ONLY_STREAM = _IdleStream()
_IDLE_STREAMS = SimpleNamespace(Stream=_IdleStream, current_stream=lambda: _ONLY_STREAM, stream=nullcontext)


def streams_of(device: torch.device) -> Any:
    """Returns the module with a device's streams. A CPU's do nothing, and in older versions they lack events."""
    lacks_events = device.type == "cpu" and not hasattr(torch.cpu.Stream, "record_event")
    return _IDLE_STREAMS if lacks_events else torch.get_device_module(device)


def may_round_products(device_type: str) -> bool:
    """Returns whether the process lets a GPU multiply float32 in TF32, or a CPU in that or in bfloat16."""
    backends: Any = torch.backends
    if hasattr(backends, "fp32_precision"):  # once a program has used this switch, the older ones refuse to be read
        return (backends.cuda if device_type == "cuda" else backends.mkldnn).matmul.fp32_precision in ("tf32", "bf16")
    return backends.cuda.matmul.allow_tf32 if device_type == "cuda" else torch.get_float32_matmul_precision() != "highest"


def with_its_own_connection(store: Any) -> Any:
    """Older versions cannot clone a store, so it keeps its connection there."""
    return store.clone() if hasattr(store, "clone") else store
