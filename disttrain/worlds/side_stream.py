"""CUDA streams for lanes: a lane's kernels run beside training's, and neither side makes the host wait for the other.

A job's kernels wait on the GPU until its arguments are computed, and the kernels that read its result wait until that is done.
The host waits for neither. The allocator is told that memory is used on two streams, so it is not given away too early.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor


class SideStream:
    def __init__(self, device: torch.device) -> None:
        self.device, self._stream = device, torch.cuda.Stream(device)

    def mark(self) -> torch.cuda.Event:
        """Marks the present end of the caller's stream."""
        return torch.cuda.current_stream(self.device).record_event()

    @contextmanager
    def running(self, ready: torch.cuda.Event | None, lent: Sequence[Tensor] = ()) -> Iterator[None]:
        """Inside this context, kernels run on this stream, after the point ``ready`` of another one."""
        with torch.cuda.stream(self._stream):  # sets the thread's device as well
            if ready is not None:
                self._stream.wait_event(ready)
            yield
            _keep(lent, self._stream)

    def hand_over(self, result: Sequence[Tensor], ready: torch.cuda.Event) -> None:
        """Lets the caller's stream wait until ``result`` is ready."""
        caller = torch.cuda.current_stream(self.device)
        caller.wait_event(ready)
        _keep(result, caller)


def _keep(tensors: Sequence[Tensor], stream: torch.cuda.Stream) -> None:
    """Keeps the tensors' memory until the stream has passed this point, even if nobody holds them any more."""
    for tensor in tensors:
        if tensor.is_cuda:
            tensor.record_stream(stream)  # type: ignore[no-untyped-call]


class PinnedCopy:
    """Copies GPU tensors into one buffer of page-locked host memory, which each call overwrites."""

    def __init__(self) -> None:
        self._buffer = torch.empty(0, dtype=torch.uint8, device="cpu")

    def __call__(self, x: Tensor) -> Tensor:
        num_bytes = x.numel() * x.element_size()
        if self._buffer.numel() < num_bytes:
            self._buffer = torch.empty(num_bytes, dtype=torch.uint8, pin_memory=True, device="cpu")
        copy = self._buffer[:num_bytes].view(x.dtype).view(x.shape)
        copy.copy_(x, non_blocking=True)
        torch.cuda.current_stream(x.device).synchronize()
        return copy
