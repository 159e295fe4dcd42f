"""Lets several processes run a model's own constructor, although none has the memory for all of its tensors.

All processes run the same code. A large tensor is whole only while that code works on it. In between, each process keeps a part
of its bytes, and the parts are gathered when it is needed again. So every initialisation, and every loader, gives the values that
it gives in one process. On the meta device, a model would have to know how to initialise a shard.

`building.py` is the caller.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, UntypedStorage
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

LEAST_BYTES = 2**16
"""Smaller tensors stay whole."""
NEED_NO_VALUES = frozenset(
    {"shape", "size", "dim", "ndim", "numel", "nbytes", "element_size", "dtype", "is_floating_point", "is_complex", "layout"}
    | {"device", "is_meta", "is_cuda", "requires_grad", "requires_grad_", "grad", "grad_fn", "is_leaf", "data", "detach"}
    | {"untyped_storage", "storage_offset", "__hash__", "__len__"}
)
"""Methods and attributes of a tensor that do not read its memory."""


class Paging(TorchFunctionMode):
    """A context that pages the large CPU tensors which this thread makes. It does not see the operations of other threads.

    All processes of the ``group`` must run the same operations in it, because each may start broadcasts.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        super().__init__()
        self._group = group
        self._rank = dist.get_rank(group)
        self._size = dist.get_world_size(group)
        # The large storages that are whole now. It is a dict, because a set's order would differ among the processes.
        self._whole: WeakKeyDictionary[UntypedStorage, None] = WeakKeyDictionary()
        # For each divided storage: this process's part of it, and its full size in bytes.
        self._parts: WeakKeyDictionary[UntypedStorage, tuple[Tensor, int]] = WeakKeyDictionary()

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Runs for each torch operation: divides the tensors that it does not need, and then gathers those that it does."""
        kwargs = kwargs or {}
        if _name_of(func) in NEED_NO_VALUES:
            return func(*args, **kwargs)
        needed = _storages(tree_leaves((args, kwargs)))
        for storage in list(self._whole):
            if storage not in needed:
                self._divide(storage)
        for storage in needed:
            if self._gather(storage):
                self._whole[storage] = None
        result = func(*args, **kwargs)
        for storage in _storages(tree_leaves(result)):
            if storage not in needed and storage.nbytes() >= LEAST_BYTES:
                self._whole[storage] = None
        return result

    def release(self, tensors: Iterable[Tensor] | None = None) -> None:
        """Makes these tensors whole for good; by default, all that are left. Call it outside the context."""
        storages = list(self._parts) if tensors is None else _storages(tensors)
        for storage in storages:
            self._gather(storage)

    def _divide(self, storage: UntypedStorage) -> None:
        """Keeps only this process's part of a storage. Its tensors keep their shapes, but have no memory until ``_gather``."""
        del self._whole[storage]
        if storage.resizable():  # a mapped file is not, and needs no memory of its own
            own = self._parts_of(storage)[self._rank].clone()
            self._parts[storage] = (own, storage.nbytes())
            storage.resize_(0)

    def _gather(self, storage: UntypedStorage) -> bool:
        """Makes a storage whole. Returns whether it was divided."""
        if storage not in self._parts:
            return False
        own, size = self._parts.pop(storage)
        storage.resize_(size)
        parts = self._parts_of(storage)
        parts[self._rank].copy_(own)
        for rank, part in enumerate(parts):
            dist.broadcast(part, group=self._group, group_src=rank)
        return True

    def _parts_of(self, storage: UntypedStorage) -> Sequence[Tensor]:
        whole = torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage)  # type: ignore[call-overload]
        return whole.tensor_split(self._size)


def _name_of(function: Any) -> str:
    """Returns the name of a method, or of the attribute that a getter or setter accesses."""
    name = getattr(function, "__name__", "")
    return function.__self__.__name__ if name in ("__get__", "__set__") else name


def _storages(values: Iterable[Any]) -> list[UntypedStorage]:
    tensors = (value for value in values if isinstance(value, Tensor) and value.is_cpu and value.layout == torch.strided)
    return [tensor.untyped_storage() for tensor in tensors]
