"""Partitions divide the training samples among workers, which keep them for the whole run.

A partition assigns each sample to one worker, int64 ``[n]``. So parts are disjoint and nothing is lost, whatever is drawn.
"""

from collections.abc import Sequence
from typing import Literal, TypeAlias

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from disttrain.core import random
from disttrain.core.component import ComponentConfig, Registry
from disttrain.core.errors import UserError
from disttrain.tasks.data.base import Dataset

Part: TypeAlias = NDArray[np.int64]


class PartitionConfig(ComponentConfig):
    def divide(self, dataset: Dataset, workers: int, seed: int) -> list[Part] | None:
        """Returns each worker's samples, sorted, int64 ``[n_worker]``; together they are ``range(n)``. None: no worker owns any.

        The same seed, data and number of workers give the same parts. Raises UserError if the data cannot be divided like this.
        """
        raise NotImplementedError(f"{type(self).__name__} must define divide()")


partitions = Registry(PartitionConfig, "partition")


class OwnershipConfig(PartitionConfig):
    min_samples: int = Field(1, ge=0)
    """The smallest number of samples that a worker should own. 0: any number, but training needs one for each worker."""
    on_small: Literal["error", "repair"] = "error"
    """What happens if a worker owns less. error: refuse to start. repair: move random samples to it, each from the worker that
    owns most at that moment."""

    def owners(self, dataset: Dataset, workers: int, generator: np.random.Generator) -> NDArray[np.int64]:
        """Draws the worker that each sample belongs to, int64 ``[n]`` in ``range(workers)``."""
        raise NotImplementedError(f"{type(self).__name__} must define owners()")

    def divide(self, dataset: Dataset, workers: int, seed: int) -> list[Part]:
        needed = workers * self.min_samples
        if len(dataset) < needed:
            raise UserError(f"partition.min_samples={self.min_samples} needs {needed} training samples for {workers} workers, "
                            f"and the data has {len(dataset)}: use more data or fewer workers")  # fmt: skip
        generator = np.random.default_rng(random.key(seed, random.Stream.PARTITION))
        owners = self.owners(dataset, workers, generator)
        sizes = np.bincount(owners, minlength=workers)
        small = np.flatnonzero(sizes < self.min_samples)
        if len(small) and self.on_small == "error":
            raise UserError(f"partition.name={self.name} leaves {len(small)} of {workers} workers with less than min_samples="
                            f"{self.min_samples}: use partition.on_small=repair, or fewer workers")  # fmt: skip
        for worker in small:
            while sizes[worker] < self.min_samples:
                largest_owner = np.argmax(sizes)  # owns at least the mean, so it never falls below min_samples itself
                owners[generator.choice(np.flatnonzero(owners == largest_owner))] = worker
                sizes[largest_owner] -= 1
                sizes[worker] += 1
        return np.split(np.argsort(owners, kind="stable"), np.cumsum(sizes)[:-1])

    def labels(self, dataset: Dataset) -> NDArray[np.int64]:
        if dataset.labels is not None:
            return dataset.labels.numpy()
        raise UserError(f"partition.name={self.name} divides by class, and this data has none: use partition.name=iid or source")

    def sources(self, dataset: Dataset) -> NDArray[np.int64]:
        if dataset.sources is not None:
            return dataset.sources.numpy()
        raise UserError(f"partition.name={self.name} divides by source, and this data has none: use partition.name=iid, say")


def describe(parts: Sequence[Part], dataset: Dataset, owners: str = "workers") -> str:
    """Returns a line that says how evenly ``parts`` divide the samples, and their classes and sources where the data has them."""
    text = f"{len(dataset):,} samples among {len(parts):,} {owners}, each owns {_spread([len(part) for part in parts])}"
    for word, kinds, joined in (("classes", dataset.labels, "of"), ("sources", dataset.sources, "from")):
        if kinds is not None:
            own = _spread([len(np.unique(kinds.numpy()[part])) for part in parts])
            text += f", {joined} {own} of the {len(kinds.unique()):,} {word}"
    return text


def _spread(numbers: list[int]) -> str:
    least, most = min(numbers), max(numbers)
    return f"{least:,}" if least == most else f"{least:,} to {most:,} (median {np.median(numbers):,.10g})"


NEGLIGIBLE = 1e-200
"""Shares with a smaller sum can no longer be scaled up to 1 exactly enough."""


@partitions.register
class NoneConfig(PartitionConfig):
    """No worker owns samples: each step's global batch is drawn from all of them, and dealt out."""

    name: Literal["none"] = "none"

    def divide(self, dataset: Dataset, workers: int, seed: int) -> list[Part] | None:
        return None


@partitions.register
class IidConfig(OwnershipConfig):
    """Samples are shuffled and dealt out, in parts whose sizes differ by one at most."""

    name: Literal["iid"] = "iid"

    def owners(self, dataset: Dataset, workers: int, generator: np.random.Generator) -> NDArray[np.int64]:
        return generator.permutation(np.arange(len(dataset)) % workers)


@partitions.register
class QuantitySkewConfig(OwnershipConfig):
    """Parts whose sizes are drawn from a Dirichlet distribution; each is a fair sample of all data.

    From Li, Diao, Chen and He, "Federated Learning on Non-IID Data Silos" (arXiv 2102.02079), whose β is 0.5.
    """

    name: Literal["quantity_skew"] = "quantity_skew"
    beta: float = Field(0.5, ge=1e-3, le=1e6)
    """Concentration: small ones give nearly all samples to few workers, large ones give all workers the same number."""

    def owners(self, dataset: Dataset, workers: int, generator: np.random.Generator) -> NDArray[np.int64]:
        sizes = largest_remainder(generator.dirichlet(np.full(workers, self.beta)), len(dataset))
        return generator.permutation(np.repeat(np.arange(workers), sizes))


@partitions.register
class SourceConfig(OwnershipConfig):
    """All samples of one source (folder, author, site) belong to one worker; on_small=repair breaks sources up.

    The largest source goes first, each to the worker that owns least so far: Graham's longest-processing-time rule ("Bounds on
    Multiprocessing Timing Anomalies", 1969), after which the largest part is at most 4/3 of the smallest possible.
    """

    name: Literal["source"] = "source"

    def owners(self, dataset: Dataset, workers: int, generator: np.random.Generator) -> NDArray[np.int64]:
        _, source, sizes = np.unique(self.sources(dataset), return_inverse=True, return_counts=True)
        owner_of_source, loads = np.empty(len(sizes), dtype=np.int64), np.zeros(workers, dtype=np.int64)
        for largest in np.argsort(-sizes, kind="stable"):
            owner_of_source[largest] = worker = int(np.argmin(loads))
            loads[worker] += int(sizes[largest])
        return owner_of_source[source]


@partitions.register
class ShardsConfig(OwnershipConfig):
    """The samples are sorted by class and cut into equal shards, of which each worker gets the same number, at random.

    From McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data" (arXiv 1602.05629), who gave
    2 shards to each of 100 workers. A shard may reach across classes, so a worker may have more classes than shards.
    """

    name: Literal["shards"] = "shards"
    per_worker: int = Field(2, ge=1)
    """Shards for each worker: the fewer, the fewer classes it has."""

    def owners(self, dataset: Dataset, workers: int, generator: np.random.Generator) -> NDArray[np.int64]:
        labels = self.labels(dataset)
        num_shards = workers * self.per_worker
        sizes = len(labels) // num_shards + (np.arange(num_shards) < len(labels) % num_shards)
        owner_of_shard = generator.permutation(np.repeat(np.arange(workers), self.per_worker))
        owners = np.empty(len(labels), dtype=np.int64)
        owners[np.argsort(labels, kind="stable")] = np.repeat(owner_of_shard, sizes)
        return owners


@partitions.register
class DirichletConfig(OwnershipConfig):
    """Each class is divided in proportions drawn from a Dirichlet distribution: classes and sizes both differ.

    For each class k, p_k ~ Dirichlet_N(α) and worker i gets p_ki of its samples (Yurochkin et al., "Bayesian Nonparametric
    Federated Learning of Neural Networks", arXiv 1905.12022). The usual code rounds the bounds ⌊cumsum(p)·n_k⌋; here counts are
    rounded by largest remainder, so each is less than 1 off.
    """

    name: Literal["dirichlet"] = "dirichlet"
    alpha: float = Field(0.5, ge=1e-3, le=1e6)
    """Concentration: small ones give each class to few workers, large ones give all workers the same."""

    def owners(self, dataset: Dataset, workers: int, generator: np.random.Generator) -> NDArray[np.int64]:
        labels = self.labels(dataset)
        owners = np.empty(len(labels), dtype=np.int64)
        for label in np.unique(labels):
            members = generator.permutation(np.flatnonzero(labels == label))
            counts = largest_remainder(generator.dirichlet(np.full(workers, self.alpha)), len(members))
            owners[members] = np.repeat(np.arange(workers), counts)
        return owners


@partitions.register
class ClientDirichletConfig(OwnershipConfig):
    """Each worker's mixture of classes is drawn from a Dirichlet distribution; sizes differ by one at most.

    Worker i draws q_i ~ Dirichlet_C(α·π) over the classes, where π are their shares of the data, and then its samples, without
    replacement, from that mixture (Hsu, Qi and Brown, "Measuring the Effects of Non-Identical Data Distribution for Federated
    Visual Classification", arXiv 1909.06335). α is the sum of the concentrations: α = C·a is about what others call Dir(a).
    Once a class is used up, the others' shares are scaled up. So the last workers' mixtures are flatter than α says.
    """

    name: Literal["client_dirichlet"] = "client_dirichlet"
    alpha: float = Field(1.0, ge=1e-3, le=1e6)
    """Concentration: small ones give a worker few classes, large ones give it the mixture of all data."""

    def owners(self, dataset: Dataset, workers: int, generator: np.random.Generator) -> NDArray[np.int64]:
        labels = self.labels(dataset)
        classes, left = np.unique(labels, return_counts=True)
        concentrations = self.alpha * left / len(labels)
        waiting = [generator.permutation(np.flatnonzero(labels == label)) for label in classes]
        owners = np.empty(len(labels), dtype=np.int64)
        for worker in range(workers):
            size = len(labels) // workers + (worker < len(labels) % workers)
            counts = draw_counts(generator.dirichlet(concentrations), size, left, generator)
            for members, count, end in zip(waiting, counts, left, strict=True):
                owners[members[end - count : end]] = worker
            left = left - counts
        return owners


def draw_counts(
    shares: NDArray[np.float64], size: int, left: NDArray[np.int64], generator: np.random.Generator
) -> NDArray[np.int64]:
    """Draws ``size`` samples with these shares of each class ``[C]``, but no more of a class than are ``left``; returns counts.

    A sweep that does not reach ``size`` has used up a class, so there are at most C of them.
    """
    counts = np.zeros_like(left)
    while missing := size - int(counts.sum()):
        open_shares = np.where(counts < left, shares, 0.0)
        if open_shares.sum() < NEGLIGIBLE:  # the classes that the worker wanted are used up: it takes others as they come
            open_shares = (left - counts).astype(np.float64)
        counts = np.minimum(counts + generator.multinomial(missing, open_shares / open_shares.sum()), left)
    return counts


def largest_remainder(shares: NDArray[np.float64], total: int) -> NDArray[np.int64]:
    """Integers ``[k]`` that sum to ``total``, each less than 1 off its share of it: the largest fractions are rounded up."""
    exact = shares / shares.sum() * total
    counts: NDArray[np.int64] = np.floor(exact).astype(np.int64)
    largest_first = np.argsort(counts - exact, kind="stable")
    counts[largest_first[: total - counts.sum()]] += 1
    return counts
