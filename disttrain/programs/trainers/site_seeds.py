"""Lets sites that have the same data draw different samples, whatever seed their loaders read."""

from collections.abc import Iterator, Sized
from itertools import chain
from typing import Any

import torch
from torch.utils.data import DistributedSampler, IterableDataset, Sampler, SequentialSampler

from disttrain.core.log import logger
from disttrain.core.random import seed_of

GOLDEN_RATIO = 0.618033988749895
"""Its multiples spread any number of starting points about evenly."""


class Rotated(Sampler[int]):
    """A sequential sampler that begins at ``start``, and wraps around."""

    def __init__(self, data: Sized, start: int) -> None:
        self._data, self._start = data, start

    def __iter__(self) -> Iterator[int]:
        return chain(range(self._start, len(self._data)), range(self._start))

    def __len__(self) -> int:
        return len(self._data)


def vary_sample_order(loader: Any, worker: int, has_a_part: bool) -> None:
    """Gives a site its own sample order, in a loader that has not been read yet.

    A script that ``has_a_part`` has divided the data itself, so its unshuffled loader stays as it is.
    """
    if not worker:
        return
    is_fixed = False
    for holder in _loader_and_samplers(loader):
        sampler = getattr(holder, "sampler", None)
        if isinstance(generator := getattr(holder, "generator", None), torch.Generator):
            generator.manual_seed(seed_of(generator.initial_seed(), worker))
        if isinstance(holder, DistributedSampler):
            holder.seed = seed_of(holder.seed, worker)
        elif isinstance(sampler, SequentialSampler) and not hasattr(holder, "dataset") and not has_a_part:
            size = getattr(holder, "batch_size", 1)  # batches stay as they are, for some losses pair their samples
            start = int(worker * GOLDEN_RATIO % 1 * len(sampler)) // size * size
            holder.sampler = Rotated(sampler.data_source, start)
            logger.info("the data are not shuffled, so this site begins at sample %d, away from the others", start)
        is_fixed |= not getattr(holder, "shuffle", True)
    if (is_fixed or isinstance(getattr(loader, "dataset", None), IterableDataset)) and not has_a_part:
        logger.warning("this site reads its data in a fixed order. If other sites have the same data, they train on the same "
                       "samples: divide the data by exchange.part")  # fmt: skip


def _loader_and_samplers(loader: Any) -> list[Any]:
    """Returns a loader, and all samplers in it."""
    found = [loader]
    for each in found:
        inner = (getattr(each, name, None) for name in ("batch_sampler", "sampler"))
        found += [part for part in inner if part is not None and not any(part is known for known in found)]
    return found
