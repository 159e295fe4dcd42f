"""The samples that a step trains on: a pure function of the step, so that resuming needs only the step.

Without a partition, the samples of epoch 0, then those of epoch 1, and so on, form one endless sequence. Step s of global batch B
takes positions ``[s·B, (s+1)·B)``, whatever the number of workers, and each worker gets its share. So two workers together see
the samples that one worker would see in the same step. A batch may cross the end of an epoch, or hold several epochs.

With a partition, each worker has such a sequence of its own samples. In epoch e they are sorted by their keys (seed, ORDER, e,
sample), so a worker's order depends only on the seed and its samples, in a real run as in a simulation of a thousand workers.

In a mixture of data sets, each part has its exact share of every :data:`BLOCK` samples, at positions that the seed decides. A
part's own samples come in its own shuffled epochs. So a small part with a large weight is repeated more often, and no sample is
left out.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from disttrain.core import random
from disttrain.core.errors import UserError
from disttrain.tasks.data.base import Dataset, fingerprint
from disttrain.tasks.data.partitions import Part, PartitionConfig, describe, largest_remainder


def permutation(num_sequences: int, seed: int, epoch: int) -> Tensor:
    """Shuffles ``range(num_sequences)``, int64 ``[num_sequences]``, differently in each epoch.

    It sorts the indices by random keys of our own: a library's shuffle could change with the library's version.
    """
    keys = random.key(seed, random.Stream.ORDER, epoch, torch.arange(num_sequences))
    return torch.argsort(keys, stable=True)


RECENT_CALLS = 8
"""A shuffled epoch is cached for so many calls. In an elastic run, one share may have samples of distant epochs."""


class EpochOrder:
    """Visits every sequence once per epoch, shuffled by the seed and the epoch."""

    def __init__(self, num_sequences: int, seed: int) -> None:
        if num_sequences < 1:
            raise ValueError(f"an epoch needs at least 1 sequence, got num_sequences={num_sequences}")
        self.num_sequences, self.seed = num_sequences, seed
        self._recent: deque[dict[int, Tensor]] = deque(maxlen=RECENT_CALLS)  # cache: the epochs of the last calls

    def line(self, start: int, end: int) -> Tensor:
        """Returns the sequences at positions ``[start, end)`` of the endless sequence of epochs: int64 ``[end - start]``."""
        n = self.num_sequences
        epochs = range(start // n, (end - 1) // n + 1)
        known = {epoch: order for call in self._recent for epoch, order in call.items()}
        orders = {epoch: known[epoch] if epoch in known else permutation(n, self.seed, epoch) for epoch in epochs}
        self._recent.append(orders)
        return torch.cat([order[max(start - epoch * n, 0) : end - epoch * n] for epoch, order in orders.items()])


class Order(Protocol):
    """Decides which samples each worker trains on in each step."""

    report: str
    """A sentence about the partition for the start of the run; empty without a partition."""

    def batch(self, step: int, batch_size: int, workers: Tensor) -> Tensor:
        """Returns the samples of ``step`` for some of the workers, such as ``world.ids [L]``: int64 ``[L, batch_size / size]``.

        ``batch_size`` is that of all workers together, and a multiple of their number. Steps may be asked for in any order.
        """


class GlobalOrder(Order):
    """The order without a partition: each of ``size`` workers gets a contiguous part of the global batch.

    ``line(start, end)`` returns the samples at these positions of an endless sequence.
    """

    report = ""

    def __init__(self, line: Callable[[int, int], Tensor], size: int) -> None:
        self._line, self._size = line, size

    def batch(self, step: int, batch_size: int, workers: Tensor) -> Tensor:
        return self._line(step * batch_size, (step + 1) * batch_size).view(self._size, -1)[workers]


BLOCK = 10_000
"""Number of samples in which the shares are exact. It is a multiple of the denominators of usual weights."""
DERIVED = 2**40
"""Takes the place of the epoch in the keys that seed a mixture's parts, so that these differ from the keys of real epochs."""


@dataclass(frozen=True, eq=False)
class JoinedDataset(Dataset):
    """The samples of all parts, one part after another.

    With ``weights``, they are to be mixed: each part's share of the samples that a run draws, in any unit.
    """

    parts: tuple[Dataset, ...]
    sources: Tensor | None = None
    source_names: tuple[str, ...] = ()
    weights: tuple[float, ...] | None = None

    @cached_property
    def _starts(self) -> Tensor:
        return torch.tensor([0, *map(len, self.parts)]).cumsum(0)

    def __len__(self) -> int:
        return int(self._starts[-1])

    def batch(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        part = torch.searchsorted(self._starts, indices, right=True) - 1
        pieces, places = [], []
        for number in part.unique().tolist():
            here = (part == number).nonzero()[:, 0]
            pieces.append(self.parts[number].batch(indices[here] - self._starts[number]))
            places.append(here)
        back = torch.cat(places).argsort()
        return torch.cat([inputs for inputs, _ in pieces])[back], torch.cat([targets for _, targets in pieces])[back]

    @property
    def scores_all(self) -> bool:
        return all(part.scores_all for part in self.parts)


def shares(weights: Sequence[float]) -> list[int]:
    """Returns each part's number of samples in :data:`BLOCK`; raises ValueError if one would have none."""
    counts: list[int] = largest_remainder(np.array(weights), BLOCK).tolist()
    if 0 in counts:
        weight = weights[counts.index(0)]
        raise ValueError(f"weight {weight:g} of {sum(weights):g} is less than 1 in {BLOCK:,}: leave that part out")
    return counts


class Mixture:
    """The endless sequence of samples of a joined data set whose parts have ``sizes`` and ``weights``."""

    def __init__(self, sizes: Sequence[int], weights: Sequence[float], seed: int) -> None:
        self._seed, self._counts = seed, torch.tensor(shares(weights))
        self._starts = torch.tensor([0, *sizes]).cumsum(0)
        self._parts = torch.repeat_interleave(torch.arange(len(sizes)), self._counts)
        seeds = random.key(seed, random.Stream.ORDER, DERIVED, torch.arange(len(sizes))).tolist()
        self._orders = [EpochOrder(samples, own) for samples, own in zip(sizes, seeds, strict=True)]
        self._recent: dict[int, tuple[Tensor, Tensor]] = {}  # cache: the blocks of the last batch

    def line(self, start: int, end: int) -> Tensor:
        """Returns the samples at positions ``[start, end)``: int64 ``[end - start]``."""
        blocks = range(start // BLOCK, (end - 1) // BLOCK + 1)
        self._recent = {block: self._recent.get(block) or self._block(block) for block in blocks}
        first = start - blocks[0] * BLOCK
        part, rank = (torch.cat(each)[first : first + end - start] for each in zip(*self._recent.values(), strict=True))
        result = torch.empty_like(part)
        for number in part.unique().tolist():
            here = part == number
            ranks = rank[here]  # ascending and without gaps, because positions are in order
            result[here] = self._starts[number] + self._orders[number].line(int(ranks[0]), int(ranks[-1]) + 1)
        return result

    def _block(self, block: int) -> tuple[Tensor, Tensor]:
        """Returns the part at each position of a block, and how many of its samples come earlier in the whole sequence."""
        part = self._parts[permutation(BLOCK, self._seed, block)]
        before = torch.nn.functional.one_hot(part, len(self._counts)).cumsum(0).gather(1, part[:, None])[:, 0] - 1
        return part, block * self._counts[part] + before


Ints = NDArray[np.int64]


def make_order(partition: PartitionConfig, dataset: Dataset, size: int, seed: int) -> Order:
    """Returns the order in which ``size`` workers visit the training samples, in training and in simulation."""
    parts = partition.divide(dataset, size, seed)
    if isinstance(dataset, JoinedDataset) and dataset.weights is not None:
        if parts is not None:
            raise UserError(f"data.weights mix what partition.name={partition.name} would divide: use one of them")
        return GlobalOrder(Mixture([len(part) for part in dataset.parts], dataset.weights, seed).line, size)
    if parts is None:
        return GlobalOrder(EpochOrder(len(dataset), seed).line, size)
    if idle := [worker for worker, part in enumerate(parts) if len(part) == 0]:
        raise UserError(f"partition leaves {len(idle)} workers without a sample to train on: use partition.on_small=repair")
    return PartitionedOrder(parts, seed, f"{partition.name}: {describe(parts, dataset)}")


class PartitionedOrder(Order):
    """Visits each worker's own samples, int64 ``[n_worker]``, once per epoch.

    Workers with more samples have longer epochs, so epochs do not coincide. The newest epoch of each worker is kept, and those
    of all workers that begin one are shuffled in one sort: a batch for 1,000 workers takes a millisecond or two.
    """

    def __init__(self, parts: Sequence[Part], seed: int, report: str = "") -> None:
        self.parts, self.seed, self.report = tuple(parts), seed, report
        self._samples = np.concatenate(self.parts)
        self._sizes = np.array([len(part) for part in parts])
        self._starts = np.cumsum(self._sizes) - self._sizes
        self._epoch, self._shuffled = np.full(len(parts), -1), np.empty_like(self._samples)

    @property
    def fingerprint(self) -> str:
        """A SHA-256 in hex; workers with the same fingerprint divide the data in the same way."""
        return fingerprint(*self.parts)

    def batch(self, step: int, batch_size: int, workers: Tensor) -> Tensor:
        rows, share = workers.numpy(), batch_size // len(self.parts)
        epochs, places = np.divmod(np.arange(step * share, (step + 1) * share), self._sizes[rows, None])  # [L, share] both
        result = np.empty_like(epochs)
        for later in range(int(np.max(epochs[:, -1] - epochs[:, 0])) + 1):
            now = np.minimum(epochs[:, 0] + later, epochs[:, -1])
            self._begin_epochs(rows, now)
            here = epochs == now[:, None]
            result[here] = self._shuffled[(self._starts[rows, None] + places)[here]]
        return torch.from_numpy(result)

    def _begin_epochs(self, rows: Ints, epochs: Ints) -> None:
        """Shuffles the samples of all ``rows`` that are not in the epoch they should be in."""
        new = self._epoch[rows] != epochs
        if not new.any():
            return
        rows, epochs = rows[new], epochs[new]
        sizes = self._sizes[rows]
        places, group = ranges(self._starts[rows], sizes), np.repeat(np.arange(len(rows)), sizes)
        samples = self._samples[places]
        keys = random.key(self.seed, random.Stream.ORDER, torch.from_numpy(epochs[group]), torch.from_numpy(samples))
        self._shuffled[places] = samples[np.lexsort((keys.numpy(), group))]
        self._epoch[rows] = epochs


def ranges(starts: Ints, sizes: Ints) -> Ints:
    """Concatenates the ranges ``start, start + 1, …`` of ``size`` numbers each."""
    gaps = starts - (np.cumsum(sizes) - sizes)
    return np.repeat(gaps, sizes) + np.arange(sizes.sum())


def describe_epochs(steps: int, batch_size: int, num_samples: int) -> str:
    """Returns a line for the start of a run, which says how often it goes through its training samples."""
    epochs = steps * batch_size / num_samples
    if epochs < 0.99:
        amount = f"{100 * epochs:.2g} % of one epoch"
    elif epochs < 1.05:
        amount = "1 epoch"
    elif epochs < 10:
        amount = f"{epochs:.2g} epochs"
    else:
        amount = f"{epochs:,.0f} epochs"
    return f"{steps:,} of {batch_size:,} samples each: {amount} over the {num_samples:,} training samples"
