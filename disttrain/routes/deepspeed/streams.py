"""Orders our kernels between those of a model that computes on several streams."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch


class ModelStreams:
    """The streams of a ``device`` on which a model has called us. While there is only one, nothing ever waits."""

    def __init__(self, device: torch.device) -> None:
        self._module = torch.get_device_module(device)
        self._seen: dict[Any, None] = {}

    def note_the_current(self) -> Any:
        stream = self._module.current_stream()
        self._seen[stream] = None
        return stream

    @contextmanager
    def joined(self) -> Iterator[None]:
        """Context whose kernels run after all that the streams have got, and before all that they will get.

        So it may read and free any stream's tensors. ``record_stream`` would delay the reuse of their memory.
        """
        current = self.note_the_current()
        others = [stream for stream in self._seen if stream != current]
        for stream in others:
            current.wait_stream(stream)
        yield
        for stream in others:
            stream.wait_stream(current)
