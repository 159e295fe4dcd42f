"""The batches that ``run.shard()`` gives each process of a sharded script."""

from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from disttrain.core.errors import UserError
from disttrain.core.random import Stream, generator
from disttrain.tasks.data.order import EpochOrder
from disttrain.training.worker.session import Session


def check_data(session: Session, data: Any) -> None:
    """Raises a UserError unless the processes can share the passes of this data set equally."""
    if isinstance(data, IterableDataset | DataLoader) or not hasattr(data, "__len__"):
        raise UserError("under training.sharding=fsdp, run.shard() needs a data set with a length: divide others by run.part")
    training, size = session.config.training, session.world.site.size
    if (samples := training.batch_size // session.world.size // training.gradient_accumulation) % size:
        raise UserError(f"a pass has {samples} samples, which {size} processes cannot share equally: change training.batch_size")
    session.attached.balancer.refuse_given_shares("a sharded script's batches have one size")


def own_batches(session: Session, data: Any, part: int, loader_options: Mapping[str, Any]) -> Iterator[Any]:
    """Returns this process's part of the batches that its worker would have with a whole model."""
    own = generator(session.config.training.seed, Stream.WORKER, session.step, part)
    return iter(DataLoader(data, batch_sampler=_indices(session, len(data), session.step), generator=own, **loader_options))


def _indices(session: Session, length: int, first_step: int) -> Iterator[list[int]]:
    training, world = session.config.training, session.world
    slot = training.batch_size // world.size
    later, place = (world.rank, 0) if training.own_data else divmod(world.rank, world.size)
    order = EpochOrder(length, training.seed + later)
    for step in count(first_step):
        start = step * (slot if training.own_data else training.batch_size) + place * slot
        for samples in order.line(start, start + slot).chunk(training.gradient_accumulation):
            yield samples.chunk(world.site.size)[world.site.rank].tolist()
