"""CUDA streams for lanes: a lane's kernels overlap with training's, and neither side makes the host wait for the other.

On the GPU, a job's kernels wait until its arguments are computed, and the kernels that read its result wait until the job is
done. ``record_stream`` keeps the caching allocator from reusing memory that the other stream still needs.

But recorded memory returns only when the GPU has passed it, and under nccl the host runs up to a step ahead of the GPU. So the
many messages of gradients are not recorded. They stay alive until the stream that has allocated them waits for the other one:
see :class:`HeldArguments` and :meth:`SideStream.wait_for_the_caller`.
"""

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor


class SideStream:
    """A lane's CUDA stream. A job runs inside :meth:`running`, and the thread that takes its result calls :meth:`hand_over`."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._stream = torch.cuda.Stream(device)

    def mark(self) -> torch.cuda.Event:
        """Records an event on the caller's current stream."""
        return torch.cuda.current_stream(self.device).record_event()

    @contextmanager
    def running(self, ready: torch.cuda.Event | None, lent: Sequence[Tensor] = ()) -> Iterator[None]:
        """Runs the context's kernels on this stream, after the event ``ready``. They may read the ``lent`` tensors."""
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

    def wait_for_the_caller(self) -> None:
        """Lets this stream wait for the caller's. It may then reuse the memory of a result that the caller has read."""
        self._stream.wait_event(self.mark())

    def hold(self, lent: Sequence[Tensor]) -> "HeldArguments":
        return HeldArguments(lent, self._stream, self.device)


class HeldArguments:
    """Keeps a job's arguments alive. Unless the stream that has lent them waits for the job, they are recorded after all."""

    def __init__(self, lent: Sequence[Tensor], stream: torch.cuda.Stream, device: torch.device) -> None:
        self._device = device
        self._lender = torch.cuda.current_stream(device)
        self._record = weakref.finalize(self, _keep, lent, stream)
        self._record.atexit = False

    def release(self) -> None:
        """Drops the arguments. The caller's stream must have waited for the job."""
        if torch.cuda.current_stream(self._device) == self._lender:
            self._record.detach()
        else:
            self._record()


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
