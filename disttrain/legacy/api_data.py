"""Classes and functions that the first release exported for data and partitions."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from disttrain.legacy.old_data import RandomTokensConfig as RandomTokensConfig
from disttrain.tasks.data import Dataset, order

INSTEAD = {
    "GlobalOrder": "write disttrain.tasks.data.order.GlobalOrder(EpochOrder(num_samples, seed).line, size)",
    "RandomTokensConfig": "data.name=import loads tokens that you draw yourself",
    "share": "write indices.view(world, -1)[worker]",
    "microbatches": "write indices.chunk(count)",
    "PartitionReport report plot_partition": "count dataset.labels[part] for each part yourself",
}


class GlobalOrder(order.GlobalOrder):
    def __init__(self, num_samples: int, size: int, seed: int, shuffle: bool = True) -> None:
        line = order.EpochOrder(num_samples, seed).line if shuffle else lambda start, end: torch.arange(start, end) % num_samples
        super().__init__(line, size)
        self.size = size


def share(indices: Tensor, worker: int, world: int) -> Tensor:
    """Returns a worker's part of a batch."""
    if not 0 <= worker < world or len(indices) % world:
        raise ValueError(f"a batch of {len(indices)} has no equal share for worker {worker} of {world}")
    return indices.reshape(world, -1)[worker]


def microbatches(indices: Tensor, count: int) -> tuple[Tensor, ...]:
    """Cuts a worker's batch into equal parts."""
    if count < 1 or len(indices) % count:
        raise ValueError(f"a batch of {len(indices)} cannot be cut into {count} equal parts")
    return indices.chunk(count)


class Spread(NamedTuple):
    smallest: int
    median: float
    largest: int

    def __str__(self) -> str:
        if self.smallest == self.largest:
            return f"{self.smallest:,}"
        return f"{self.smallest:,} to {self.largest:,} (median {self.median:,.10g})"


@dataclass(frozen=True)
class PartitionReport:
    num_samples: int
    num_workers: int
    sizes: Spread
    num_classes: int | None = None
    classes: Spread | None = None
    num_sources: int | None = None
    sources: Spread | None = None

    def __str__(self) -> str:
        text = f"{self.num_samples:,} samples among {self.num_workers:,} workers, each owns {self.sizes}"
        if self.classes is not None:
            text += f", of {self.classes} of the {self.num_classes} classes"
        if self.sources is not None:
            text += f", from {self.sources} of the {self.num_sources:,} sources"
        return text


def _spread(numbers: list[int]) -> Spread:
    return Spread(min(numbers), float(np.median(numbers)), max(numbers))


def _kinds(parts: Sequence[Any], of_sample: Tensor | None) -> tuple[int | None, Spread | None]:
    if of_sample is None:
        return None, None
    return len(of_sample.unique()), _spread([len(of_sample[part].unique()) for part in parts])


def report(parts: Sequence[Any], dataset: Dataset) -> PartitionReport:
    """Returns how many samples, classes and sources the workers own."""
    sizes = _spread([len(part) for part in parts])
    return PartitionReport(len(dataset), len(parts), sizes, *_kinds(parts, dataset.labels), *_kinds(parts, dataset.sources))


def plot_partition(parts: Sequence[Any], dataset: Dataset, picture: Path | str, owners: str = "clients") -> None:
    """Draws how many samples each owner has, and of which class or source."""
    from matplotlib.figure import Figure

    of_sample = dataset.sources if dataset.labels is None else dataset.labels
    figure = Figure(figsize=(10, 5), layout="constrained")
    panels = figure.subplots(1 if of_sample is None else 2, sharex=True, squeeze=False)[:, 0]
    panels[0].bar(range(len(parts)), [len(part) for part in parts], width=1)
    panels[0].set(ylabel="samples", title=f"{len(dataset):,} samples among {len(parts):,} {owners}")
    if of_sample is not None:
        counts = torch.stack([of_sample[part].bincount(minlength=int(of_sample.max()) + 1) for part in parts], dim=1)
        figure.colorbar(panels[1].imshow(counts, aspect="auto", interpolation="none"), label="samples")
        panels[1].set(ylabel="source" if dataset.labels is None else "class")
    panels[-1].set(xlabel=f"{owners}, by number")
    figure.savefig(picture, dpi=100)
