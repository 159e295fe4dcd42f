"""Lets meta tensors say that they are on a GPU. Torch's C++ still sees the meta device, on which a build for CPUs can train.

A storage's :class:`Memory` says where it is. Large tensors in the host's memory are meta tensors too, which say ``cpu``.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from itertools import count
from typing import Any

import numpy
import torch
from torch import Tensor, UntypedStorage
from torch._C import TensorBase

from simulations.benchmarks.gpu_step.machine.allocations import Lease
from simulations.benchmarks.gpu_step.machine.devices import CUDA, touch
from simulations.benchmarks.gpu_step.machine.recorder import Queue
from simulations.benchmarks.gpu_step.machine.values import DATA, Contents
from simulations.benchmarks.gpu_step.trace import Allocation, Extent

CPU, META = torch.device("cpu"), torch.device("meta")
_ADDRESSES = count(2**44, 2**44)


class Memory:
    """The memory of a storage on a ``device``. A slice of a storage shares its allocation and its ``contents``.

    Attributes:
        allocation: that of the trace, if the memory is on the GPU or pinned, and has any bytes.
        lease: keeps an allocation on the GPU.
        offset: where a slice begins in the allocation.
    """

    __slots__ = ("__weakref__", "address", "allocation", "contents", "device", "is_pinned", "lease", "num_bytes", "offset")

    def __init__(self, device: torch.device, num_bytes: int, is_pinned: bool = False) -> None:
        self.device = device
        self.contents = Contents(num_bytes)
        self.address = next(_ADDRESSES)
        self.offset = 0
        self.is_pinned = is_pinned
        self.lease: Lease | None = None
        self.allocation = Allocation(num_bytes, None) if is_pinned else None
        self.resize(num_bytes)

    def resize(self, num_bytes: int) -> None:
        """Takes a new allocation on the GPU and frees the old one, as FSDP does for its gathered parameters."""
        self.num_bytes = num_bytes
        if self.device.type == "cuda":
            self.lease = Lease(num_bytes) if num_bytes else None
            self.allocation = self.lease and self.lease.allocation

    def slice(self, start: int, stop: int) -> "Memory":
        part = copy(self)
        part.address += start
        part.offset += start
        part.num_bytes = stop - start
        return part


class _Disguise(threading.local):
    is_off = False


_disguise = _Disguise()


@contextmanager
def undisguised() -> Iterator[None]:
    """Context in which this thread sees the meta device, as torch's functions for shapes must."""
    _disguise.is_off = True
    try:
        yield
    finally:
        _disguise.is_off = False


has_no_values: Callable[[Tensor], bool] = TensorBase.is_meta.__get__


def memory_of(tensor: Tensor) -> Memory | None:
    """Returns the memory of a tensor, or of a DTensor's shard. A real tensor has none unless it is pinned."""
    return getattr(getattr(tensor, "_local_tensor", tensor).untyped_storage(), "memory", None)


def allocate(tensor: Tensor, device: torch.device, is_pinned: bool = False) -> Memory:
    """Says that a new tensor is on ``device``."""
    storage = tensor.untyped_storage()
    storage.memory = Memory(device, storage.nbytes(), is_pinned)
    return storage.memory


def follow_a_resize(storage: UntypedStorage) -> None:
    """Gives a storage on the GPU a new allocation if its size has changed."""
    memory = getattr(storage, "memory", None)
    if memory is not None and storage.nbytes() != memory.num_bytes:
        memory.resize(storage.nbytes())


def extents_of(tensors: Iterable[Tensor]) -> tuple[Extent, ...]:
    """Returns where those of the tensors lie that are on the GPU or pinned."""
    extents = []
    for tensor in tensors:
        memory = memory_of(tensor)
        if memory is None or not tensor.numel():
            continue
        if memory.allocation is not None:
            start = memory.offset + tensor.storage_offset() * tensor.element_size()
            extents.append(Extent(memory.allocation, start, start + _span(tensor) * tensor.element_size()))
        elif memory.device is CUDA:
            raise RuntimeError("a kernel uses a tensor whose storage was resized to nothing")
    return tuple(extents)


def _span(tensor: Tensor) -> int:
    if tensor.is_contiguous():
        return tensor.numel()
    return 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))


def leases_of(tensors: Iterable[Tensor]) -> list[Lease]:
    return [memory.lease for memory in map(memory_of, tensors) if memory is not None and memory.lease is not None]


def record_stream(tensors: Iterable[Tensor], stream: Queue) -> None:
    for lease in leases_of(tensors):
        lease.streams.add(stream)


def with_data(tensor: Tensor) -> Tensor:
    """Notes that a new tensor holds weights or gradients, and returns it."""
    memory_of(tensor).contents.write(tensor, DATA)
    return tensor


def _device(tensor: Tensor) -> torch.device:
    real = TensorBase.device.__get__(tensor)
    if _disguise.is_off or real != META:
        return real
    memory = memory_of(tensor)
    return real if memory is None else memory.device


def _to(tensor: Tensor, *arguments: Any, **options: Any) -> Tensor:
    """Names the real device if the tensor is to stay where it is, because C++ would copy it otherwise."""
    if arguments and isinstance(arguments[0], Tensor):
        arguments = (arguments[0].device, arguments[0].dtype, *arguments[1:])
    if arguments and isinstance(arguments[0], str | int | torch.device):
        arguments = (_target(tensor, arguments[0]), *arguments[1:])
    elif options.get("device") is not None:
        options["device"] = _target(tensor, options["device"])
    return TensorBase.to(tensor, *arguments, **options)


def _target(tensor: Tensor, device: str | int | torch.device) -> torch.device:
    device = torch.device("cuda", device) if isinstance(device, int) else torch.device(device)
    if device.type == "cuda":
        touch(device)
    return TensorBase.device.__get__(tensor) if device.type == tensor.device.type else device


def _new_tensor(tensor: Tensor, data: Any, **options: Any) -> Tensor:
    return torch.tensor(data, **({"dtype": tensor.dtype, "device": tensor.device} | options))


def _data_ptr(tensor: Tensor) -> int:
    memory = memory_of(tensor) if has_no_values(tensor) else None
    return TensorBase.data_ptr(tensor) if memory is None else memory.address + tensor.storage_offset() * tensor.element_size()


def _numpy(tensor: Tensor, *, force: bool = False) -> numpy.ndarray:
    """A large tensor on the host gives an empty array, which is enough for the hashes that workers compare at their start."""
    if tensor.is_cuda and not force:
        raise TypeError(f"can't convert {CUDA} device type tensor to numpy")
    tensor = tensor.cpu()
    return TensorBase.numpy(torch.empty(0, dtype=tensor.dtype) if has_no_values(tensor) else tensor, force=force)


def _slice_of(storage: UntypedStorage, place: Any) -> Any:
    memory = getattr(storage, "memory", None)
    if memory is None or storage.device != META:
        return torch._C.StorageBase.__getitem__(storage, place)
    start, stop, _ = place.indices(storage.nbytes())
    part = UntypedStorage(stop - start, device=META)
    part.memory = memory.slice(start, stop)
    return part


def _resize_(storage: UntypedStorage, num_bytes: int) -> UntypedStorage:
    torch._C.StorageBase.resize_(storage, num_bytes)
    follow_a_resize(storage)
    return storage


def _storages_data_ptr(storage: UntypedStorage) -> int:
    return storage.memory.address if hasattr(storage, "memory") and storage.device == META else _REAL_DATA_PTR(storage)


def _group_by_device(lists: Any, with_indices: bool = False) -> dict[Any, Any]:
    groups = _REAL_GROUPING(lists, with_indices)
    return {(group[0][0][0].device, dtype): group for (_, dtype), group in groups.items()}


_REAL_DATA_PTR, _REAL_GROUPING = UntypedStorage.data_ptr, torch._C._group_tensors_by_device_and_dtype


def install() -> None:
    Tensor.device = property(_device)
    Tensor.is_cuda = property(lambda tensor: tensor.device.type == "cuda")
    Tensor.is_cpu = property(lambda tensor: tensor.device.type == "cpu")
    Tensor.is_meta = property(lambda tensor: tensor.device.type == "meta")
    Tensor.get_device = lambda tensor: CUDA.index if tensor.is_cuda else -1
    Tensor.to = _to
    Tensor.cpu = lambda tensor, **options: tensor.to(CPU, **options)
    Tensor.cuda = lambda tensor, device=None, **options: tensor.to("cuda" if device is None else device, **options)
    Tensor.new_tensor = _new_tensor
    Tensor.data_ptr = _data_ptr
    Tensor.numpy = _numpy
    Tensor.record_stream = lambda tensor, stream: record_stream([tensor], stream.queue)
    UntypedStorage.resize_ = _resize_
    UntypedStorage.__getitem__ = _slice_of
    UntypedStorage.data_ptr = _storages_data_ptr
    torch._C._group_tensors_by_device_and_dtype = _group_by_device
