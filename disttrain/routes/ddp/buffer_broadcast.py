"""Keeps the buffers that training reads equal on all workers, as torch's DDP does: a codebook, a queue, a router's bias.

DDP broadcasts all of worker 0's buffers in the first forward pass after each exchange of gradients. We do so at the same point,
but leave out two kinds: buffers that no worker has changed, and the running statistics of norm layers for as long as training
only writes them. ``driver/model_state/buffers.py`` merges the running statistics at the end, and
``driver/model_state/buffer_rounds.py`` serves steps without such an exchange.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.tensors import values_differ
from disttrain.routes.ddp.inner import InnerDDP
from disttrain.worlds.traffic import broadcast_wire_bytes
from disttrain.worlds.world import World

SAMPLED = 4096
"""At most twice this many entries of a buffer are compared. They show writes through ``.data``, which move no version counter."""
RARELY = 64
"""A rare check is made at the counts 1, 2, 4 and so on up to this number, and then at its multiples."""

Buffers = Callable[[], Mapping[str, Tensor | None]]


def is_rarely_due(count: int) -> bool:
    is_power_of_two = count & (count - 1) == 0
    return is_power_of_two or count % RARELY == 0


def locations_of_buffers(module: nn.Module, ignored: Collection[str] = ()) -> dict[str, tuple[nn.Module, str]]:
    """Returns the layer and the attribute of each buffer that training may read. A layer may assign a new tensor at any time."""
    layers = [(prefix, layer) for prefix, layer in module.named_modules() if not hasattr(layer, "track_running_stats")]
    locations = {f"{prefix}.{key}".lstrip("."): (layer, key) for prefix, layer in layers for key in layer._buffers}
    return {name: place for name, place in locations.items() if name not in ignored}


class _Statistics:
    """The running statistics of one norm layer.

    They need a broadcast only if a script puts the layer into evaluation mode after it has trained. Training then reads them, and
    each worker has other values.
    """

    def __init__(self, name: str, norm: nn.Module) -> None:
        self._name = name
        self._norm = norm
        self._first_version = _version(norm._buffers.get("num_batches_tracked"))

    def buffers_in_use(self) -> dict[str, Tensor | None]:
        """Returns the layer's buffers by name. The values are None as long as they need no broadcast."""
        own = self._norm._buffers
        are_read = not self._norm.training and _version(own.get("num_batches_tracked")) != self._first_version
        return {f"{self._name}.{key}".lstrip("."): buffer if are_read else None for key, buffer in own.items()}


class BufferWatch:
    """Detects which ``buffers`` this worker changes. A buffer that has changed once stays in ``changed``.

    ``buffers`` returns the present tensors by name, with None for one that is unset or needs no broadcast. A buffer's kind is its
    dtype, shape and type of device.
    """

    def __init__(self, buffers: Buffers) -> None:
        self.buffers = buffers
        self.changed: set[str] = set()
        self.begin()

    @classmethod
    def of(cls, module: nn.Module, ignored: Collection[str] = ()) -> "BufferWatch":
        """Returns a watch on a module's buffers, except those named in ``ignored``. Each check looks the tensors up anew."""
        locations = locations_of_buffers(module, ignored)
        norms = [
            _Statistics(name, layer) for name, layer in module.named_modules() if getattr(layer, "track_running_stats", False)
        ]

        def buffers() -> dict[str, Tensor | None]:
            statistics = {name: buffer for norm in norms for name, buffer in norm.buffers_in_use().items() if name not in ignored}
            return {name: layer._buffers.get(key) for name, (layer, key) in locations.items()} | statistics

        return cls(buffers)

    def begin(self) -> None:
        """Takes the present values as the baseline for later checks."""
        present = self.buffers()
        self._kinds = {name: kind_of(buffer) for name, buffer in present.items()}
        self._versions = {name: _version(buffer) for name, buffer in present.items()}
        self._samples = {name: _sample(buffer).clone() for name, buffer in present.items() if buffer is not None}

    def find_changes(self) -> bool:
        """Checks the buffers, and returns whether further ones have changed. It waits for a GPU once."""
        present = {name: buffer for name, buffer in self.buffers().items() if name not in self.changed}
        found = {name for name, buffer in present.items() if kind_of(buffer) != self._kinds[name]}
        alike = {name: buffer for name, buffer in present.items() if buffer is not None and name not in found}
        # A sample may miss a write into a large buffer, so its version counter is checked too.
        found |= {name for name, buffer in alike.items() if buffer.numel() > SAMPLED and _version(buffer) != self._versions[name]}
        for device in {buffer.device for buffer in alike.values()}:
            names = [name for name, buffer in alike.items() if buffer.device == device]
            differ = torch.stack([values_differ(_sample(alike[name]), self._samples[name]) for name in names]).tolist()
            found |= {name for name, differs in zip(names, differ, strict=True) if differs}
        self.changed |= found
        return bool(found)


class BufferBroadcast:
    """Broadcasts the changed buffers of ``watch`` whenever ``ddp`` would broadcast all.

    Before that, the workers exchange one byte that says whether further buffers have changed. Non-persistent buffers, such as
    rotary frequencies, are constants in most models. So if a module has no others, and none has changed yet, that byte is
    exchanged only rarely.
    """

    def __init__(self, ddp: DistributedDataParallel, world: World, watch: BufferWatch) -> None:
        self._ddp = InnerDDP(ddp)
        self._world = world
        self._watch = watch
        locations = locations_of_buffers(ddp.module, self._ddp.ignored).values()
        self._has_persistent_buffers = any(key not in layer._non_persistent_buffers_set for layer, key in locations)
        self._kinds: dict[str, str] = {}  # of the changed buffers, as they were last sent to the others
        self._names_to_send: list[str] = []
        self._num_calls = 0

    def __call__(self, source: int) -> None:
        """Broadcasts from rank ``source``.

        All workers must call it. In DDP's ``join()``, the source is a worker that has not ended.
        """
        self._num_calls += 1
        if self._has_persistent_buffers or self._names_to_send or is_rarely_due(self._num_calls):
            self._agree()
        if not self._names_to_send:
            return
        present = self._watch.buffers()
        tensors: list[Any] = [present[name] for name in self._names_to_send]
        world = self._world
        num_bytes = sum(tensor.nbytes for tensor in tensors)
        world.traffic.add(num_bytes, broadcast_wire_bytes(num_bytes, (world.rank - source) % world.size, world.size))
        with world.traffic.waiting(tensors[0].device, "the broadcast of buffers"):
            self._ddp.broadcast(tensors, source)

    def _agree(self) -> None:
        """Agrees with the other workers on the buffers to send.

        Buffers whose shapes or dtypes differ between workers are left out.
        """
        self._watch.find_changes()
        present = {name: kind_of(buffer) for name, buffer in self._watch.buffers().items()}
        has_news = self._kinds != {name: present[name] for name in self._watch.changed}
        if not self._world.gather(torch.tensor([[has_news]], dtype=torch.uint8, device="cpu")).any():
            return
        reports = self._world.exchange_metadata({"names": sorted(self._watch.changed)})
        changed = {name for report in reports for name in report["names"]}
        self._watch.changed |= changed & present.keys()
        self._kinds = {name: present[name] for name in sorted(self._watch.changed)}
        all_kinds = self._world.exchange_metadata(self._kinds)
        sendable = {name: kind for name, kind in self._kinds.items() if kind != kind_of(None)}
        self._names_to_send = [name for name, kind in sendable.items() if all(kinds.get(name) == kind for kinds in all_kinds)]


def kind_of(buffer: Tensor | None) -> str:
    """Returns a buffer's dtype, shape and type of device, as text that workers can compare."""
    if buffer is None or buffer.layout != torch.strided:
        return "none"
    return f"{buffer.dtype} {list(buffer.shape)} {buffer.device.type}"


def _version(buffer: Tensor | None) -> tuple[int, int] | None:
    """Returns a value that changes when a buffer is replaced or written in place. Inference tensors have no version counter."""
    return None if buffer is None or buffer.is_inference() else (id(buffer), buffer._version)


def _sample(buffer: Tensor) -> Tensor:
    if buffer.layout != torch.strided:
        return torch.zeros(0, device=buffer.device)
    stride = (buffer.numel() // SAMPLED) | 1  # odd, and so at least 1
    return buffer.detach().reshape(-1)[::stride]
