"""The batches that ``run.shard()`` gives each process of a script under FSDP.

A step's global batch is divided three times: among the ``world.size`` workers, into a worker's micro-batches (passes), and among
the ``world.shard_group.size`` processes of that worker. Every process computes its own indices, without communication.
"""

from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from disttrain.core.errors import UserError
from disttrain.core.random import Stream, generator
from disttrain.tasks.data.order import EpochOrder
from disttrain.training.worker.session import Session


def check_data(session: Session, data: Any) -> None:
    """Raises a UserError unless ``data`` can be indexed, and a worker's processes can share each micro-batch equally."""
    if isinstance(data, IterableDataset | DataLoader) or not hasattr(data, "__len__"):
        raise UserError("under training.sharding=fsdp, run.shard() needs a data set with a length: divide others by run.part")
    training, size = session.config.training, session.world.shard_group.size
    if (samples := training.batch_size // session.world.size // training.gradient_accumulation) % size:
        raise UserError(f"a pass has {samples} samples, which {size} processes cannot share equally: change training.batch_size")
    # All workers get equal batches here, so a config that sets their shares by hand is an error.
    session.attached.balancer.refuse_given_shares("a sharded script's batches have one size")


def own_batches(session: Session, data: Any, part: int, loader_options: Mapping[str, Any]) -> Iterator[Any]:
    """Returns this process's part of the batches that its worker would have with a whole model.

    ``part`` is this process's number in the whole run, and seeds the loader's random numbers.
    """
    rng = generator(session.config.training.seed, Stream.WORKER, session.step, part)
    return iter(DataLoader(data, batch_sampler=_indices(session, len(data), session.step), generator=rng, **loader_options))


def _indices(session: Session, length: int, first_step: int) -> Iterator[list[int]]:
    """Yields this process's sample indices for each micro-batch, without end."""
    training, world = session.config.training, session.world
    worker_batch_size = training.batch_size // world.size
    # A site that joins an elastic run later may have a rank of world.size or more. It takes an original worker's position in
    # the global batch, but shuffles with another seed. With own data, every worker has its own seed and reads all its samples.
    seed_offset, position = (world.rank, 0) if training.own_data else divmod(world.rank, world.size)
    order = EpochOrder(length, training.seed + seed_offset)  # the shuffled epochs, end to end; line() returns a slice of them
    for step in count(first_step):
        start = step * (worker_batch_size if training.own_data else training.batch_size) + position * worker_batch_size
        for samples in order.line(start, start + worker_batch_size).chunk(training.gradient_accumulation):
            yield samples.chunk(world.shard_group.size)[world.shard_group.rank].tolist()
