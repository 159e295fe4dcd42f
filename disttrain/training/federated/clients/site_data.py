"""The samples of one federated client, with their loss: the interface, and its implementation for a config's data."""

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence

import torch
from torch import Tensor, nn

from disttrain.tasks.data import Corpus, Dataset
from disttrain.tasks.data.base import ClassificationTask
from disttrain.tasks.objectives import Objective

PIECE = 512
"""The number of small samples in one forward pass, when a gradient or losses over all of a client's data are needed."""


class SiteData(ABC):
    """Samples are int64 ``[b]``, their positions in the training or the validation data.

    Attributes:
        size, validation_size: the numbers of samples.
        units_per_sample: the tokens that a sample counts as in a run's records.
        unit: what the loss is the mean over, such as "token"; None if it is not in nats, or not known.
        has_small_samples: whether :data:`PIECE` samples fit into memory at once. Otherwise a local step's batch is the limit.
        is_users_own: whether data and loss come from a call of ``disttrain.federate``, and not from a config.
        warnings: what the user should know about the metrics so far.
    """

    size: int
    validation_size: int
    description: str
    units_per_sample = 1
    unit: str | None = None
    has_small_samples = False
    is_users_own = False
    warnings: Collection[str] = ()

    @abstractmethod
    def loss(self, module: nn.Module, samples: Tensor, device: torch.device) -> tuple[Tensor, float]:
        """Returns the mean loss of training samples, and the number of samples or tokens over which it is the mean."""

    @abstractmethod
    def evaluate(self, module: nn.Module, batches: Iterable[Tensor], device: torch.device, is_limited: bool) -> dict[str, float]:
        """Returns the loss and other metrics of all validation samples. With ``is_limited``, no pass may exceed a batch."""

    def fingerprint(self) -> str:
        """Returns a hash that changes with the samples; empty if that cannot be known. It must not leave the site."""
        return ""


class CorpusData(SiteData):
    """A config's corpus, or the ``part`` of its training samples that a partition has given to a client."""

    def __init__(self, corpus: Corpus, objective: Objective, part: Tensor | None = None) -> None:
        self._corpus, self._objective, self._part = corpus, objective, part
        self.size, self.validation_size = len(corpus.train if part is None else part), len(corpus.validation)
        self.description, self.unit = corpus.description, objective.unit(corpus.unit)
        self.units_per_sample = corpus.task.units_per_sample
        self.has_small_samples = isinstance(corpus.task, ClassificationTask)

    def loss(self, module: nn.Module, samples: Tensor, device: torch.device) -> tuple[Tensor, float]:
        inputs, targets = self._corpus.train.batch(samples if self._part is None else self._part[samples])
        return self._objective(module, inputs.to(device), targets.to(device)), self._objective.weight(targets)

    def evaluate(self, module: nn.Module, batches: Iterable[Tensor], device: torch.device, is_limited: bool) -> dict[str, float]:
        return self._objective.evaluate_all(module, (_batch(self._corpus.validation, each, device) for each in batches))

    def fingerprint(self) -> str:
        return self._corpus.fingerprint if self._part is None else ""


def mean_over_sites(validations: Sequence[tuple[int, Mapping[str, float]]]) -> dict[str, float]:
    """Returns a record's keys for the sites' metrics, given each site's number of samples and its values.

    A metric is the mean by samples over the sites at which it is finite. Only a loss that is not finite spoils its mean.
    """
    means = {}
    for name in dict.fromkeys(name for _, values in validations for name in values):
        known = [(samples, values[name]) for samples, values in validations if name in values]
        counted = [(samples, value) for samples, value in known if name == "loss" or math.isfinite(value)] or known
        total = sum(samples for samples, _ in counted)
        means[f"validation_{name}"] = sum(samples * value for samples, value in counted) / total
    return means


def _batch(data: Dataset, samples: Tensor, device: torch.device) -> tuple[Tensor, Tensor]:
    inputs, targets = data.batch(samples)
    return inputs.to(device), targets.to(device)
