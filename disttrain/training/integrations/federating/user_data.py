"""A user's ``Dataset`` or ``DataLoader``, and their loss function, as the samples of a federated site."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler, SequentialSampler, default_collate

from disttrain.core.errors import UserError
from disttrain.tasks.data.base import UNSCORED
from disttrain.training.integrations.federating.fingerprints import fingerprint_of
from disttrain.training.simulation.site_data import SiteData

Loss = Callable[[Any, Any], Any]
COUNT = "count"
"""The key under which a loss says over how many tokens or samples it is the mean."""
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
        measured = {"loss": (loss.to(targets.device) if isinstance(loss, nn.Module) else loss)(outputs, targets)}
        if classifies and not targets.is_floating_point() and outputs.dim() > 1:
            scored = targets != getattr(loss, "ignore_index", UNSCORED)
            measured["accuracy"] = ((outputs.argmax(1) == targets) & scored).sum() / scored.sum()
            weights = getattr(loss, "weight", None)  # torch then divides by the sum of the targets' weights
            measured[COUNT] = scored.sum() if weights is None else weights[targets[scored]].sum()
        return measured

    return of_a_batch


class UserData(SiteData):
    """``loss`` is called with ``model``, which may be a compiled wrapper of the site's module."""

    def __init__(self, model: nn.Module, loss: Loss, train: Samples, validation: Samples | None) -> None:
        self._model, self._loss, self._train, self._validation = model, loss, train, validation
        self.size, self.validation_size = len(train.dataset), 0 if validation is None else len(validation.dataset)
        self.description = f"{self.size:,} samples, and {self.validation_size or 'none'} held out"
        self.batch_size = train.batch_size

    def loss(self, module: nn.Module, samples: Tensor, device: torch.device) -> tuple[Tensor, float]:
        measured, count = self._measured(self._train.batch(samples, device), len(samples))
        if torch.is_grad_enabled() and not measured["loss"].requires_grad:
            raise UserError("the loss does not depend on a trained parameter: compute it from the model that it is given, "
                            "without .item(), .detach() or torch.no_grad()")  # fmt: skip
        return measured["loss"], count

    def evaluate(self, module: nn.Module, batches: Iterable[Tensor], device: torch.device) -> dict[str, float]:
        assert self._validation is not None
        sums, counts = defaultdict[str, float](float), defaultdict[str, float](float)
        for samples in batches:
            measured, count = self._measured(self._validation.batch(samples, device), len(samples))
            for name, value in measured.items() if count else ():  # the mean of nothing is NaN
                weight = count if name == "loss" or isinstance(count, int) else len(samples)  # weights of classes are the loss's
                sums[name] += weight * float(value)
                counts[name] += weight
        return {name: total / counts[name] for name, total in sums.items()}

    def fingerprint(self) -> str:
        return fingerprint_of(self._train.dataset)

    def _measured(self, batch: Any, size: int) -> tuple[dict[str, Any], float]:
        """Returns the loss and any other numbers that its function has returned, and the count by which they are weighted."""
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
        is_of_transformers = hasattr(returned, "to_tuple")  # its other entries, such as the logits, are no metrics
        numbers = {} if is_of_transformers else {str(name): each for name, each in everything.items() if _is_a_number(each)}
        count = scored_tokens(self._model, batch, size) if is_of_transformers else numbers.pop(COUNT, size)
        return numbers | {"loss": loss.reshape(())}, count.item() if isinstance(count, Tensor) else count


def _is_a_number(value: object) -> bool:
    return value.dim() == 0 if isinstance(value, Tensor) else isinstance(value, int | float)


def scored_tokens(model: Any, batch: Any, size: int) -> int:
    """Returns the number of labels over which a model of transformers takes its mean; ``size`` if a sample has only one."""
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, Tensor) or labels.dim() != 2 or labels.is_floating_point():
        return size
    is_causal = hasattr(model, "can_generate") and model.can_generate() and not model.config.is_encoder_decoder
    return int((labels[:, int(is_causal) :] != UNSCORED).sum())
