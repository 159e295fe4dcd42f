"""What torch 2.6 to 2.8 do otherwise. The differences in DDP's and FSDP2's inner names are in their routes' `inner.py`."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import torch

LIBUV_TAKES_A_SOCKET = torch.__version__ >= "2.9"
"""Whether torch's usual server for a ``TCPStore`` can listen on a socket that it is given."""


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
