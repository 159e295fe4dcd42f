"""Gathers DTensors onto single processes that need them whole, and scatters them back.

torch's ``full_tensor`` gathers one tensor onto all processes. Here many tensors, each with its own owner, share one all-to-all.
A tensor's owner is the process that gets it whole: for example, to run a matrix optimizer on it. The functions at the end are
small helpers for code that may meet DTensors.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import ceil, prod
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain.core.dtensors import is_sharded, shard_of
from disttrain.worlds.traffic import Traffic

COUNTED: WeakKeyDictionary[Any, Traffic] = WeakKeyDictionary()
"""Maps each process group whose bytes count as a worker's traffic to that worker's ``Traffic``."""


class Cut(NamedTuple):
    """The sharding of a tensor of ``shape`` along ``axis``. ``sizes`` has the length of each rank's shard."""

    shape: tuple[int, ...]
    axis: int
    sizes: tuple[int, ...]

    def shape_at(self, rank: int) -> tuple[int, ...]:
        return *self.shape[: self.axis], self.sizes[rank], *self.shape[self.axis + 1 :]

    def parts(self, whole: Tensor) -> tuple[Tensor, ...]:
        return whole.reshape(self.shape).split(list(self.sizes), self.axis)

    def rows_at(self, rank: int, start: int, stop: int) -> slice:
        """Returns the rows of ``rank``'s shard that lie between the whole tensor's rows ``start`` and ``stop``; maybe none."""
        if self.axis != 0:  # every process has a slice of each row
            return slice(start, stop)
        first = sum(self.sizes[:rank])
        return slice(_clamped(start - first, self.sizes[rank]), _clamped(stop - first, self.sizes[rank]))

    def of_rows(self, start: int, stop: int) -> "Cut":
        """Returns the cut of the whole tensor's rows from ``start`` to ``stop``."""
        shape = (stop - start, *self.shape[1:])
        if self.axis != 0:
            return Cut(shape, self.axis, self.sizes)
        slices = [self.rows_at(rank, start, stop) for rank in range(len(self.sizes))]
        return Cut(shape, self.axis, tuple(rows.stop - rows.start for rows in slices))

    def among(self, ranks: Sequence[int]) -> "Cut":
        """Returns the cut of the tensor that consists of these ranks' shards."""
        sizes = tuple(self.sizes[rank] for rank in ranks)
        return Cut((*self.shape[: self.axis], sum(sizes), *self.shape[self.axis + 1 :]), self.axis, sizes)


def _clamped(value: int, limit: int) -> int:
    return min(max(value, 0), limit)


class Holders(ABC):
    """The processes that have the shards of some tensors. All must call :meth:`collect` and :meth:`spread` with the same cuts."""

    @property
    @abstractmethod
    def group(self) -> Any: ...

    @property
    @abstractmethod
    def device_type(self) -> str:
        """The kind of device from which the group sends."""

    @property
    def size(self) -> int:
        return int(self.group.size())

    @property
    def rank(self) -> int:
        return int(self.group.rank())

    @property
    def ranks(self) -> tuple[int, ...]:
        """The processes' global ranks."""
        return tuple(dist.get_process_group_ranks(self.group))

    def cut(self, shape: Sequence[int], axis: int = 0) -> Cut:
        """Returns the cut that DTensor makes. The last processes may get less, or nothing."""
        max_size = ceil(shape[axis] / self.size)
        sizes = tuple(_clamped(shape[axis] - rank * max_size, max_size) for rank in range(self.size))
        return Cut(tuple(shape), axis, sizes)

    def collect(self, cuts: Sequence[Cut], owners: Sequence[int], parts: Sequence[Tensor]) -> list[Tensor]:
        """Gathers tensor i onto rank ``owners[i]``, and returns the whole tensors that this process owns, in their order.

        ``cuts[i]`` is the tensor's sharding, and ``parts[i]`` this process's shard of it. All must have one dtype.
        """
        own_cuts = _owned_by(self.rank, cuts, owners)
        sent = [_owned_by(rank, parts, owners) for rank in range(self.size)]
        shapes = [[cut.shape_at(rank) for cut in own_cuts] for rank in range(self.size)]
        received = self._exchange(sent, shapes, parts[0])
        return [torch.cat(shards, cut.axis) for cut, *shards in zip(own_cuts, *received, strict=True)]

    def spread(self, cuts: Sequence[Cut], owners: Sequence[int], wholes: Sequence[Tensor], like: Tensor) -> list[Tensor]:
        """Scatters: the inverse of :meth:`collect`. ``like`` gives dtype and device, because a process may own nothing."""
        ranks = range(self.size)
        here = self.rank
        slices = [cut.parts(whole) for cut, whole in zip(_owned_by(here, cuts, owners), wholes, strict=True)]
        shapes = [[cut.shape_at(here) for cut in _owned_by(rank, cuts, owners)] for rank in ranks]
        sent = [[shards[rank] for shards in slices] for rank in ranks]
        received = [iter(from_a_rank) for from_a_rank in self._exchange(sent, shapes, like)]
        return [next(received[owner]) for owner in owners]  # back in the order of `cuts`

    def _exchange(self, sent: list[list[Tensor]], shapes: list[list[tuple[int, ...]]], like: Tensor) -> list[list[Tensor]]:
        """All-to-all: sends ``sent[r]`` to rank r, and receives tensors of ``shapes[r]`` from it. Own tensors are not copied."""
        if self.size == 1:
            return sent
        here = self.rank
        home = like.device
        if home.type != self.device_type:  # FSDP has offloaded the shards, and its group may send from GPUs only
            like = like.new_empty(0, device=self.device_type)
        kept = sent[here]
        sent[here] = []
        shapes[here] = []
        sent_shapes = [[tuple(tensor.shape) for tensor in tensors] for tensors in sent]
        outgoing, sizes_out, views_by_rank = _buffer(sent_shapes, like)
        for views, tensors in zip(views_by_rank, sent, strict=True):
            for view, tensor in zip(views, tensors, strict=True):
                view.copy_(tensor)
        incoming, sizes_in, received = _buffer(shapes, like)
        group = self.group
        if group in COUNTED:
            COUNTED[group].add(outgoing.nbytes, outgoing.nbytes)
        dist.all_to_all_single(incoming, outgoing, sizes_in, sizes_out, group=group)
        received[here] = kept
        return [[tensor.to(home) for tensor in theirs] for theirs in received]


@dataclass(frozen=True)
class HostHolders(Holders):
    """The holders of a tensor that share this host. ``members`` are their ranks among all holders, in the lane's order."""

    lane: Any
    """Its process group lasts only as long as it does."""
    members: tuple[int, ...]

    @classmethod
    def of(cls, lane: Any, all_ranks: Sequence[int]) -> "HostHolders":
        """Takes the lane inside this host, and the global ranks of all holders."""
        return cls(lane, tuple(map(all_ranks.index, dist.get_process_group_ranks(lane.group))))

    @property
    def group(self) -> Any:
        return self.lane.group

    @property
    def device_type(self) -> str:
        return str(self.lane.device.type)


@dataclass(frozen=True)
class ShardHolders(Holders):
    """The processes along one axis of a device mesh."""

    mesh: Any
    mesh_axis: int

    @property
    def group(self) -> Any:
        return self.mesh.get_group(self.mesh_axis)

    @property
    def device_type(self) -> str:
        return str(self.mesh.device_type)

    @property
    def size(self) -> int:
        return int(self.mesh.size(self.mesh_axis))

    @property
    def rank(self) -> int:
        return int(self.mesh.get_local_rank(self.mesh_axis))

    def joined(self, part: Tensor, cut: Cut) -> Tensor:
        """Returns the DTensor of which this process has ``part``."""
        from torch.distributed.tensor import DTensor, Replicate, Shard  # takes half a second to import

        placements = [Shard(cut.axis) if axis == self.mesh_axis else Replicate() for axis in range(self.mesh.ndim)]
        whole = torch.empty(cut.shape, device="meta")
        return DTensor.from_local(part, self.mesh, placements, shape=whole.shape, stride=whole.stride())


def _owned_by(rank: int, things: Sequence[Any], owners: Sequence[int]) -> list[Any]:
    return [each for each, owner in zip(things, owners, strict=True) if owner == rank]


def _buffer(shapes: list[list[tuple[int, ...]]], like: Tensor) -> tuple[Tensor, list[int], list[list[Tensor]]]:
    """Returns a flat tensor, the number of entries for each process, and views of the ``shapes`` for each."""
    sizes = [sum(map(prod, theirs)) for theirs in shapes]
    flat = like.new_empty(sum(sizes))
    numels = [prod(shape) for theirs in shapes for shape in theirs]
    if not numels:
        return flat, sizes, [[] for _ in shapes]
    slices = iter(flat.split(numels))
    views = [[next(slices).view(shape) for shape in theirs] for theirs in shapes]
    return flat, sizes, views


def division_of(tensor: Any) -> tuple[ShardHolders, Cut] | None:
    """Returns the processes that shard a DTensor, and its cut; None if it is not sharded. Other placements raise a ValueError."""
    if not is_sharded(tensor):
        return None
    mesh = tensor.device_mesh
    placements = tensor.placements
    axes = [axis for axis, placement in enumerate(placements) if mesh.size(axis) > 1 and not placement.is_replicate()]
    if not axes:
        return None
    if len(axes) > 1 or type(placements[axes[0]]).__name__ != "Shard":
        raise ValueError(f"is placed as {placements}, and not sharded along one axis of its mesh")
    holders = ShardHolders(mesh, axes[0])
    return holders, holders.cut(tensor.shape, placements[axes[0]].dim)


def placed_like(tensor: Any, like: Any) -> Tensor:
    """Returns a tensor, whole or sharded, in the placements of ``like``, if that is a DTensor. All processes must call it."""
    if not is_sharded(like):
        return tensor
    if is_sharded(tensor):
        return tensor if tensor.placements == like.placements else tensor.redistribute(placements=like.placements)
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(tensor, like.device_mesh, like.placements, src_data_rank=None)  # None: each cuts its own copy


def own_gradient(parameter: Tensor) -> Tensor:
    """Returns the gradient of this process's part of a parameter."""
    assert parameter.grad is not None
    return shard_of(placed_like(parameter.grad, parameter)) if is_sharded(parameter) else parameter.grad


def holds_everywhere(condition: Tensor, tensors: Iterable[Any]) -> bool:
    """Returns whether ``condition`` holds on all processes that have a shard of one of the ``tensors``. All must call it."""
    for mesh in dict.fromkeys(tensor.device_mesh for tensor in tensors if is_sharded(tensor)):
        condition = condition.to(mesh.device_type, torch.int32)
        for axis in range(mesh.ndim):
            dist.all_reduce(condition, dist.ReduceOp.MIN, group=mesh.get_group(axis))
    return bool(condition)


def overwrite(tensor: Tensor, whole: Tensor) -> None:
    """Copies ``whole`` into a tensor. A DTensor takes only this process's shard of it, so nothing is sent."""
    if is_sharded(tensor):
        from torch.distributed.tensor import distribute_tensor

        sharded: Any = tensor
        whole = distribute_tensor(whole, sharded.device_mesh, sharded.placements, src_data_rank=None)
    shard_of(tensor).copy_(shard_of(whole))
