"""Finds the buffers that simulated workers change, as `routes/ddp/buffer_broadcast.py` does for one process."""

import torch
from torch import Tensor

from disttrain.driver.model_state.buffer_rounds import Rows
from disttrain.routes.ddp.buffer_broadcast import BufferWatch, locations_of_buffers
from disttrain.simulation.replicas import Replicas


class StackedBuffers:
    """The buffers of all workers, as the ``WatchedRows`` of `driver/model_state/buffer_rounds.py`."""

    def __init__(self, replicas: Replicas) -> None:
        self._num_workers = len(replicas)
        self._read = {
            name: replicas.buffers[name] for name in locations_of_buffers(replicas.template) if name in replicas.buffers
        }
        self._names = list(BufferWatch.of(replicas.template).buffers())  # with running statistics, which real workers watch too
        self._watch = BufferWatch(lambda: self._read)
        self.forget()

    def ever_changed(self) -> list[Tensor]:
        self._watch.find_changes()
        return [self._read[name] for name in sorted(self._watch.changed)]

    def rows(self) -> Rows:
        return {name: self._read.get(name) for name in self._names}

    def changes(self) -> Tensor:
        changes = torch.zeros(self._num_workers, len(self._names), dtype=torch.bool, device="cpu")
        for name, rows in self._read.items():
            last = self._last[name]
            differs = (rows != last) & ~(rows.isnan() & last.isnan())
            changes[:, self._names.index(name)] = differs[..., None].flatten(1).any(1).cpu()
        return changes

    def forget(self) -> None:
        """Notes the present values, which are equal on all workers."""
        self._last = {name: rows[:1].clone() for name, rows in self._read.items()}
