"""A user's ``Dataset`` or ``DataLoader``, and their loss function, as the samples of a federated site."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler, SequentialSampler, default_collate

from disttrain.core.errors import UserError
from disttrain.tasks.data.base import UNSCORED
from disttrain.training.federated.clients.site_data import SiteData
from disttrain.training.federated.clients.site_files import listed
from disttrain.training.federated.federating.fingerprints import fingerprint_of
from disttrain.training.federated.federating.user_metrics import (
    MOST_PASS_BYTES,
    USE_METRICS,
    MetricsOfBatches,
    bytes_of_a_pass,
    is_a_number,
    on_the_host,
)

Loss = Callable[[Any, Any], Any]
COUNT = "count"
"""The key under which a loss says over how many tokens or samples it is the mean."""
MEANS = ("loss", "accuracy")
"""The numbers of a loss's dict that may be averaged over batches. Of any other, such as F1, that mean could be wrong."""
HOW_IT_IS_CALLED = "federate() calls loss(model, batch). Only a loss of torch, or an nn.Module, gets outputs and targets"


@dataclass(frozen=True)
class Samples:
    """A data set whose samples are found by their index. ``batch_size`` is that of its loader, if it has come with one."""

    dataset: Any
    collate: Callable[[list[Any]], Any] = default_collate
    batch_size: int | None = None

    @classmethod
    def of(cls, data: object, what: str) -> Self:
        """``what`` names the argument in a refusal."""
        if isinstance(data, cls):
            own = data
        elif isinstance(data, DataLoader):
            own = cls(data.dataset, data.collate_fn, data.batch_size)
            _check_sampler(data, what)
        else:
            own = cls(data)
        is_indexed = hasattr(own.dataset, "__getitem__") and hasattr(own.dataset, "__len__")
        if not is_indexed or isinstance(own.dataset, IterableDataset | str | bytes | Mapping):
            raise UserError(f"{what} must be a Dataset with a length, or a DataLoader of one, because a site draws its samples "
                            f"by their index; got {type(own.dataset).__name__}. A list of samples will do")  # fmt: skip
        if not len(own.dataset):
            raise UserError(f"{what} has no samples: give it at least one" + ", or leave it out" * what.startswith("validation"))
        return own

    def batch(self, samples: Tensor, device: torch.device) -> Any:
        indices, fetch_all = samples.tolist(), getattr(self.dataset, "__getitems__", None)
        batch = self.collate(fetch_all(indices) if fetch_all else [self.dataset[index] for index in indices])
        return tree_map(lambda each: each.to(device) if hasattr(each, "to") else each, batch)


def _check_sampler(loader: DataLoader[Any], what: str) -> None:
    if isinstance(loader.dataset, IterableDataset):
        return
    sampler = loader.sampler if loader.batch_size is not None else loader.batch_sampler
    if type(sampler) not in (SequentialSampler, RandomSampler, DistributedSampler):
        raise UserError(f"{what} has a sampler or batches of its own, which would be ignored, because a site draws from all of "
                        "its samples alike: give the loader a batch_size, and choose samples by a Subset")  # fmt: skip


class _Means(dict[str, Any]):
    """The numbers of a batch that are known to be means over its samples, so that batches of any size give the same."""


def as_batch_loss(loss: Loss) -> Loss:
    """Returns a function of a model and a batch. A criterion of torch is applied to batches of inputs and targets."""
    if not callable(loss):
        raise UserError(f"the loss must be a function, not {type(loss).__name__}: {HOW_IT_IS_CALLED}")
    if not isinstance(loss, nn.Module) and getattr(F, getattr(loss, "__name__", ""), None) is not loss:
        return loss
    if getattr(loss, "reduction", "mean") == "sum":
        raise UserError('the loss must be a mean, or its size would follow that of a pass: remove reduction="sum"')
    classifies = isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) or loss in (F.cross_entropy, F.nll_loss)

    def of_a_batch(model: Any, batch: Any) -> dict[str, Any]:
        if not isinstance(batch, list | tuple) or len(batch) != 2:
            raise UserError("a loss of torch needs batches of two parts, inputs and targets: for others, write a function "
                            "loss(model, batch)")  # fmt: skip
        outputs, targets = model(batch[0]), batch[1]
        measured = _Means(loss=(loss.to(targets.device) if isinstance(loss, nn.Module) else loss)(outputs, targets))
        if classifies and not targets.is_floating_point() and outputs.dim() > 1:
            scored = targets != getattr(loss, "ignore_index", UNSCORED)
            measured["accuracy"] = ((outputs.argmax(1) == targets) & scored).sum() / scored.sum()
            weights = getattr(loss, "weight", None)  # torch then divides by the sum of the targets' weights
            measured[COUNT] = scored.sum() if weights is None else weights[targets[scored]].sum()
        return measured

    return of_a_batch


class _Returned(NamedTuple):
    """The result of the user's loss for one batch."""

    loss: Tensor
    weight: float
    """The number of samples or tokens over which the loss is the mean."""
    numbers: dict[str, Any]
    others: dict[str, Any]
    """The entries that are no single numbers, such as each sample's score."""
    are_means: bool


class UserData(SiteData):
    """``loss`` is called with ``model``, which may be a compiled wrapper of the site's module."""

    is_users_own = True

    def __init__(
        self, model: nn.Module, loss: Loss, train: Samples, validation: Samples | None, metrics: MetricsOfBatches | None = None
    ) -> None:
        self._model, self._loss, self._train, self._validation = model, loss, train, validation
        self._metrics = metrics
        self.size, self.validation_size = len(train.dataset), 0 if validation is None else len(validation.dataset)
        self.description = f"{self.size:,} samples, and {self.validation_size or 'none'} held out"
        self.batch_size = train.batch_size
        self.warnings: set[str] = set()
        self._obstacle: str | None = None  # why the held-out samples cannot make one pass; empty if they can

    def loss(self, module: nn.Module, samples: Tensor, device: torch.device) -> tuple[Tensor, float]:
        returned = self._measured(self._train.batch(samples, device), len(samples))
        if torch.is_grad_enabled() and not returned.loss.requires_grad:
            raise UserError("the loss does not depend on a trained parameter: compute it from the model that it is given, "
                            "without .item(), .detach() or torch.no_grad()")  # fmt: skip
        if self._validation is None and not returned.are_means and (names := [*returned.numbers, *returned.others]):
            self.warnings.add(f"{listed(names)} of the loss's dict cannot be recorded without held-out data: give validation=")
        return returned.loss, returned.weight

    def evaluate(self, module: nn.Module, batches: Iterable[Tensor], device: torch.device, is_limited: bool) -> dict[str, float]:
        """The loss is always the mean over the batches, because some losses depend on their batch's size."""
        assert self._validation is not None
        sums, counts = defaultdict[str, float](float), defaultdict[str, float](float)
        pieces: list[Tensor] = []
        collected: list[dict[str, Any]] = []
        are_means = True
        for samples in batches:
            returned = self._measured(self._validation.batch(samples, device), len(samples))
            pieces.append(samples)
            are_means &= returned.are_means
            if self._metrics is not None:
                collected.append(on_the_host(returned.others))
            elif returned.others:
                self.warnings.add(f"the loss's dict has no single number under {listed(list(returned.others))}, so that is not "
                                  "recorded: return one, or make metrics of the values by federate(metrics=...)")  # fmt: skip
            count = returned.weight
            for name, value in (returned.numbers | {"loss": returned.loss}).items() if count else ():  # a mean of nothing is NaN
                weight = count if name == "loss" or isinstance(count, int) else len(samples)  # weights of classes are the loss's
                sums[name] += weight * float(value)
                counts[name] += weight
        if not sums:
            self.warnings.add('the loss has a "count" of 0 for all held-out samples, so nothing is validated: hold out others')
            return {}
        measured = {name: total / counts[name] for name, total in sums.items()}
        if len(pieces) > 1 and not are_means and (names := [name for name in measured if name not in MEANS]):
            measured = {name: value for name, value in measured.items() if name in MEANS}
            measured |= self._in_one_pass(names, pieces[0], device, is_limited)
        if self._metrics is not None:
            measured |= self._checked(self._metrics(collected), measured)
        if undefined := [name for name, value in measured.items() if name != "loss" and not math.isfinite(value)]:
            self.warnings.add(f"a site's held-out samples give no finite {listed(undefined)}, so the mean over the sites leaves "
                              "that site out")  # fmt: skip
        return measured

    def _in_one_pass(self, names: Sequence[str], piece: Tensor, device: torch.device, is_limited: bool) -> dict[str, float]:
        """Returns the loss's numbers for all held-out samples as one batch. If that cannot be, it warns and returns none."""
        assert self._validation is not None
        if self._obstacle is None:
            limit = "federated.micro_batch_size, or the loader's batch size, limits a pass"
            self._obstacle = limit if is_limited else self._obstacle_to_one_pass(piece, device)
        if not self._obstacle:
            try:
                everything = self._validation.batch(torch.arange(self.validation_size, device="cpu"), device)
                numbers = self._measured(everything, self.validation_size).numbers
                return {name: float(value) for name, value in numbers.items()}
            except (RuntimeError, ValueError) as error:  # such as a lack of memory, or samples that cannot be stacked
                self._obstacle = f"one pass over all held-out samples has failed with {type(error).__name__}"
        self.warnings.add(f"validation does not record {listed(names)}, because {self._obstacle}, and a mean over batches could "
                          f"be wrong: {USE_METRICS}")  # fmt: skip
        return {}

    def _obstacle_to_one_pass(self, piece: Tensor, device: torch.device) -> str:
        assert self._validation is not None
        batch = self._validation.batch(piece, device)
        num_bytes = bytes_of_a_pass(self._model, batch, lambda: self._measured(batch, len(piece)))
        if num_bytes is None:
            return "a compiled model hides how much memory one pass over all held-out samples needs"
        if num_bytes / len(piece) * self.validation_size > MOST_PASS_BYTES:
            return "one pass over all held-out samples might not fit into memory"
        return ""

    def _checked(self, computed: object, measured: Mapping[str, float]) -> dict[str, float]:
        """Returns the numbers that the user's ``metrics`` have ``computed``. None of them may replace one of the loss's."""
        if not isinstance(computed, Mapping):
            raise UserError(f'metrics must return a dict of numbers, such as {{"f1": f1}}, not {type(computed).__name__}')
        if twice := [str(name) for name in computed if str(name) in measured]:
            raise UserError(f"both the loss and the metrics return {listed(twice)}: rename one")
        if others := [str(name) for name, value in computed.items() if not is_a_number(value)]:
            self.warnings.add(f"the metrics have no single number under {listed(others)}, so that is not recorded: return one")
        return {str(name): float(value) for name, value in computed.items() if is_a_number(value)}

    def fingerprint(self) -> str:
        return fingerprint_of(self._train.dataset)

    def _measured(self, batch: Any, size: int) -> _Returned:
        try:
            returned = self._loss(self._model, batch)
        except (TypeError, AttributeError) as error:
            error.add_note(HOW_IT_IS_CALLED)
            raise
        everything = dict(returned) if isinstance(returned, Mapping) else {"loss": returned}
        loss = everything.get("loss")
        if not isinstance(loss, Tensor) or loss.numel() != 1 or not loss.is_floating_point():
            got = (
                f"{str(loss.dtype).removeprefix('torch.')} {list(loss.shape)}"
                if isinstance(loss, Tensor)
                else type(loss).__name__
            )
            raise UserError(f'the loss must be a tensor with one number, or a dict with one under "loss"; got {got}. Return the '
                            "mean over the batch, as by .mean()")  # fmt: skip
        if hasattr(returned, "to_tuple"):  # the output of transformers, whose other entries, such as the logits, are no metrics
            return _Returned(loss.reshape(()), scored_tokens(self._model, batch, size), {}, {}, True)
        count = everything.get(COUNT, size)
        if not is_a_number(count) and getattr(count, "shape", None) != (1,):
            raise UserError(f'the loss\'s "count" must be one number, such as mask.sum(); got {type(count).__name__}')
        further = {str(name): each for name, each in everything.items() if name not in ("loss", COUNT)}
        numbers = {name: each for name, each in further.items() if is_a_number(each)}
        others = {name: each for name, each in further.items() if name not in numbers}
        weight = count.item() if hasattr(count, "item") else count
        return _Returned(loss.reshape(()), weight, numbers, others, isinstance(returned, _Means))


def scored_tokens(model: Any, batch: Any, size: int) -> int:
    """Returns the number of labels over which a model of transformers takes its mean; ``size`` if a sample has only one."""
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, Tensor) or labels.dim() != 2 or labels.is_floating_point():
        return size
    is_causal = hasattr(model, "can_generate") and model.can_generate() and not model.config.is_encoder_decoder
    return int((labels[:, int(is_causal) :] != UNSCORED).sum())
