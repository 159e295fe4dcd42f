"""The interface of an objective: it turns a model and a batch into the mean loss."""

from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Literal, TypeAlias

import torch.nn.functional as F
from pydantic import PrivateAttr
from torch import Tensor, nn

from disttrain.core.component import ComponentConfig, Registry
from disttrain.core.errors import UserError
from disttrain.tasks.data.base import UNSCORED, ClassificationTask, Task, TokenTask
from disttrain.tasks.objectives.logits import LogitSavings

Model: TypeAlias = Callable[[Tensor], Tensor]
"""Maps inputs to outputs: an ``nn.Module``, or a function that calls one with other parameters."""


class Objective(ComponentConfig):
    """Maps a model and a batch to the mean loss over the batch, a scalar in fp32; it is its own config.

    It must also run inside ``torch.func.vmap(torch.func.grad(...))``, by which a simulator trains many models at once. So its
    branches may depend on shapes, but not on values.
    """

    num_references: ClassVar[int] = 0
    """The number of frozen models with which the loss compares the model. :meth:`begin` makes them."""

    def begin(self, module: nn.Module) -> "Objective":
        """Returns the objective to use in a run. ``module`` is the run's model, and must still have its initial weights."""
        return self

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores what :meth:`state_dict` returned, after :meth:`begin`."""

    def unit(self, of_data: str) -> str | None:
        """Returns what the loss is the mean over, given the unit of the data, such as "byte". None: it is not in nats."""
        return of_data

    def __call__(self, model: Model, inputs: Tensor, targets: Tensor) -> Tensor:
        raise NotImplementedError

    def evaluate(self, model: Model, inputs: Tensor, targets: Tensor) -> dict[str, Tensor]:
        """Returns scalars from one forward pass, to be averaged over validation batches; ``"loss"`` must be among them."""
        return {"loss": self(model, inputs, targets)}

    def weight(self, targets: Tensor) -> float:
        """Returns the number of samples or tokens in a batch over which the loss is the mean."""
        return len(targets)

    def shortens(self, targets: Tensor) -> bool:
        """Whether the objective skips padding or splits the logits of this batch, which it cannot do under ``vmap``."""
        return False

    def evaluate_all(self, model: Model, batches: Iterable[tuple[Tensor, Tensor]]) -> dict[str, float]:
        """Returns the means of :meth:`evaluate`, in which each batch counts by its :meth:`weight`."""
        measured = [(self.weight(targets), self.evaluate(model, inputs, targets)) for inputs, targets in batches]
        counted = [(size, each) for size, each in measured if size]  # the mean of nothing is NaN
        total = sum(size for size, _ in counted) or 1
        return {name: sum(size * float(each[name]) for size, each in counted) / total for name in measured[0][1]}

    def check(self, task: Task) -> None:
        """Raises a UserError that names a suitable objective if this one does not fit the task."""


objectives = Registry(Objective, "objective")


def token_losses(logits: Tensor, targets: Tensor) -> Tensor:
    """Returns the cross-entropy of each target, and 0 for :data:`UNSCORED`: logits ``[*targets.shape, vocabulary]``."""
    losses = F.cross_entropy(logits.flatten(0, -2), targets.flatten(), ignore_index=UNSCORED, reduction="none")
    return losses.view(targets.shape)


class LogitsObjective(Objective):
    """Base of the objectives that compare logits ``[*targets.shape, classes]`` with int64 targets, always in fp32."""

    task: ClassVar[type[Task]]

    def check(self, task: Task) -> None:
        if type(task) is not self.task:
            suitable = [name for name in objectives.names() if getattr(objectives[name], "task", None) is type(task)]
            raise UserError(f"objective.name={self.name} does not fit the data: use objective.name={' or '.join(suitable)}")

    def __call__(self, model: Model, inputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(self.logits(model, inputs, targets).flatten(0, -2), targets.flatten())

    def logits(self, model: Model, inputs: Tensor, targets: Tensor) -> Tensor:
        logits = model(inputs)
        if logits.shape[:-1] != targets.shape:
            outputs = "classes" if self.task is ClassificationTask else "vocabulary"
            wanted = f"[{', '.join(map(str, targets.shape))}, {outputs}]"
            raise UserError(f"objective.name={self.name} needs a model that returns logits {wanted}, got {list(logits.shape)}")
        return logits.float()


@objectives.register
class Classification(LogitsObjective):
    """Mean cross-entropy of a sample's class."""

    name: Literal["classification"] = "classification"
    task: ClassVar = ClassificationTask

    def evaluate(self, model: Model, inputs: Tensor, targets: Tensor) -> dict[str, Tensor]:
        logits = self.logits(model, inputs, targets)
        return {"loss": F.cross_entropy(logits, targets), "accuracy": (logits.argmax(-1) == targets).float().mean()}


@objectives.register
class NextToken(LogitsObjective):
    """Mean cross-entropy of the next token. Of data with prompts and answers, only the answers' tokens count."""

    name: Literal["next_token"] = "next_token"
    mean_over: Literal["tokens", "answers"] = "tokens"
    """What counts alike if answers differ in length. tokens: each token of a batch. answers: each answer."""
    task: ClassVar = TokenTask
    _savings: LogitSavings = PrivateAttr(LogitSavings())

    def begin(self, module: nn.Module) -> "NextToken":
        result = self.model_copy()
        result._savings = LogitSavings.of(module)
        return result

    def weight(self, targets: Tensor) -> float:
        return int((targets != UNSCORED).sum()) if self.mean_over == "tokens" else len(targets)

    def shortens(self, targets: Tensor) -> bool:
        return self._savings.apply_to(targets)

    def evaluate_all(self, model: Model, batches: Iterable[tuple[Tensor, Tensor]]) -> dict[str, float]:
        return super().evaluate_all(model, self._savings.by_length(batches))

    def __call__(self, model: Model, inputs: Tensor, targets: Tensor) -> Tensor:
        if shortens := self.shortens(targets):
            inputs, targets = self._savings.cut(inputs, targets)
        if shortens and self._savings.replaces_layer:
            losses = self._savings.scores(self._losses, model, inputs, targets)
        elif self.mean_over == "tokens":
            return super().__call__(model, inputs, targets)
        else:
            losses = self._losses(model, inputs, targets)
        scored = targets != UNSCORED
        return losses.sum() / scored.sum() if self.mean_over == "tokens" else (losses.sum(-1) / scored.sum(-1)).mean()

    def _losses(self, model: Model, inputs: Tensor, targets: Tensor) -> Tensor:
        return token_losses(self.logits(model, inputs, targets), targets)
