"""Moves tensors between FSDP's shards and their shard owners (`division.py`). All processes must make the same calls."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

from disttrain.core.batching import in_batches
from disttrain.core.dtensors import shard_of
from disttrain.driver.sharded.division import OwnedSlice
from disttrain.routes.fsdp2.model import ShardedModel
from disttrain.worlds.shards import Cut

MOVED_ENTRIES = 2**24
"""About this many entries of the model move between shards and shard owners at a time."""


class _Batch(NamedTuple):
    """The slices that one all-to-all moves between FSDP's shards and their shard owners.

    Attributes:
        cuts: for each slice, the axis along which FSDP has sharded it, and how much each process has.
        shard_owners: for each slice, the rank that keeps it whole.
        shard_views: for each slice, this process's shard of it.
        vector_views: views of this process's vector, only for the slices that it owns.
    """

    cuts: list[Cut]
    shard_owners: list[int]
    shard_views: list[Tensor]
    vector_views: list[Tensor]


def copy_to_owners(model: ShardedModel, slices: Sequence[OwnedSlice], shards: Mapping[str, Tensor], x: Tensor) -> None:
    """Copies ``slices`` of the ``shards``, which are shaped as the model's, into the vector ``x`` of their shard owners."""
    for cuts, shard_owners, shard_views, vector_views in _batches(model, slices, shards, x):
        for view, whole in zip(vector_views, model.holders.collect(cuts, shard_owners, shard_views), strict=True):
            view.copy_(whole)


def copy_to_shards(model: ShardedModel, slices: Sequence[OwnedSlice], x: Tensor, shards: Mapping[str, Tensor]) -> None:
    """The reverse of :func:`copy_to_owners`."""
    model.reshard()
    for cuts, shard_owners, shard_views, vector_views in _batches(model, slices, shards, x):
        for view, values in zip(shard_views, model.holders.spread(cuts, shard_owners, vector_views, x), strict=True):
            view.copy_(values)


def _batches(model: ShardedModel, slices: Sequence[OwnedSlice], shards: Mapping[str, Tensor], x: Tensor) -> Iterator[_Batch]:
    """Yields the arguments of one all-to-all after another."""
    rank = model.holders.rank
    for batch in in_batches(slices, lambda owned_slice: owned_slice.in_model.numel, MOVED_ENTRIES):
        ranges = [(owned_slice.in_model.name, owned_slice.rows) for owned_slice in batch]
        cuts = [model.cuts[name].of_rows(*rows) for name, rows in ranges]
        shard_owners = [owned_slice.shard_owner for owned_slice in batch]
        shard_views = [shard_of(shards[name])[model.cuts[name].rows_at(rank, *rows)] for name, rows in ranges]
        vector_views = [owned_slice.at_owner.of(x[0]) for owned_slice in batch if owned_slice.shard_owner == rank]
        yield _Batch(cuts, shard_owners, shard_views, vector_views)
