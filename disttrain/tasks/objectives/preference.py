"""Preference training: the model learns which of two answers is better, compared with a frozen copy of itself.

The copy, called the reference, is the model as the run began. ``begin`` makes it, and checkpoints hold its hash. It shares a
frozen base with the model, so under LoRA only the adapters exist twice. `sharded_reference.py` has the reference under FSDP.
"""

from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Literal

import torch
import torch.nn.functional as F
from pydantic import Field, PrivateAttr
from torch import Tensor, nn

from disttrain.core.dtensors import is_sharded
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.frozen_base import base_of, copy_sharing_base, left_out
from disttrain.core.hashes import sha256_of
from disttrain.core.versions import migration
from disttrain.recording.weights import load_weights
from disttrain.tasks.data.base import CERTAIN, UNSCORED, PairTask
from disttrain.tasks.objectives.base import LogitsObjective, Model, objectives, token_losses
from disttrain.tasks.objectives.logits import LOGITS_AT_ONCE, LogitSavings, hidden_states
from disttrain.tasks.objectives.preference_losses import DPO, INPO, Answers, PreferenceLoss
from disttrain.tasks.objectives.sharded_reference import ShardedReference


@objectives.register
class Preference(LogitsObjective):
    """Mean loss of pairs of answers. The better answer should become likelier, compared with the other and with the model as it
    was when the run began.

    Args:
        loss: the loss of a pair, DPO by default.
        label_smoothing: the share of pairs whose label may be wrong.
        robust: whether to correct for the wrong labels.
    """

    name: Literal["preference"] = "preference"
    loss: PreferenceLoss = DPO()
    """The loss of a pair."""
    label_smoothing: float = Field(0.0, ge=0, lt=0.5)
    """The share of pairs in which the rejected answer may be the better one."""
    robust: bool = False
    """Correct for these pairs, so that the mean loss is that of data without them (robust DPO, arXiv 2403.00409). false: only
    expect them, which makes the model less certain."""
    task: ClassVar = PairTask
    _reference: Model | None = PrivateAttr(None)
    _origin: Model | None = PrivateAttr(None)
    _sha256: str = PrivateAttr("")
    _savings: LogitSavings = PrivateAttr(LogitSavings())

    def check_settings(self) -> None:
        if self.robust and not self.label_smoothing:
            raise ValueError("robust=true needs label_smoothing, the share of wrong pairs that it corrects for")

    @property
    def num_references(self) -> int:  # type: ignore[override]
        return 1 + isinstance(self.loss, INPO)

    def begin(self, module: nn.Module) -> "Preference":
        if any(map(is_sharded, module.parameters())):
            return self._begin_sharded(module)
        reference = copy_sharing_base(module).eval().requires_grad_(False)
        result = self.against(reference, _sha256_of(reference))
        if isinstance(self.loss, INPO):
            result._origin = copy_sharing_base(reference)
            with users_mistakes(f"objective.loss.origin={self.loss.origin}: "):
                load_weights(result._origin, Path(self.loss.origin))
            result._sha256 += _sha256_of(result._origin)
        result._savings = LogitSavings.of(reference, LOGITS_AT_ONCE)
        return result

    def _begin_sharded(self, module: nn.Module) -> "Preference":
        if isinstance(self.loss, INPO):
            raise UserError("objective.loss.name=inpo needs whole models, and this one is sharded: use another loss")
        reference = ShardedReference(module)
        result, savings = self.against(reference, _sha256_of(module)), LogitSavings.of(module, LOGITS_AT_ONCE)
        result._savings = savings if reference.can_copy_output_layer else LogitSavings(savings.skips_unscored)
        return result

    def against(self, reference: Model, sha256: str = "") -> "Preference":
        """Returns a copy of this objective that compares with ``reference``.

        Args:
            reference: the frozen model, as a module or a function from tokens to logits.
            sha256: identifies the reference in checkpoints. Resuming with another hash is refused.
        """
        result = self.model_copy()
        result._reference, result._sha256 = reference, sha256
        return result

    def state_dict(self) -> dict[str, Any]:
        return {"reference": self._sha256}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        saved = state_dict["reference"]
        if saved != self._sha256 and not migration("references").was_rounded(self._reference, self._sha256, saved):
            files = "training.initial_weights" + " or objective.loss.origin" * isinstance(self.loss, INPO)
            raise UserError(f"the reference model differs from the checkpoint's: model.path or {files} has changed since "
                            "the run began. Restore it, or set another run.directory")  # fmt: skip
        self._sha256 = saved

    def unit(self, of_data: str) -> str | None:
        return "pair" if self.loss.in_nats else None

    def shortens(self, targets: Tensor) -> bool:
        return self._savings.apply_to(targets[..., :-1])

    def evaluate_all(self, model: Model, batches: Iterable[tuple[Tensor, Tensor]]) -> dict[str, float]:
        return super().evaluate_all(model, self._savings.by_length(batches, last_column=-1))

    def __call__(self, model: Model, inputs: Tensor, targets: Tensor) -> Tensor:
        return self._mean_loss(*self.compare(model, inputs, targets[..., :-1]), targets[:, 0, -1] / CERTAIN)

    def evaluate(self, model: Model, inputs: Tensor, targets: Tensor) -> dict[str, Tensor]:
        """Returns the loss, the accuracy (a tie counts half), and the margin between the chosen and the rejected log-ratios."""
        chosen, rejected = self.compare(model, inputs, targets[..., :-1])
        margins = chosen.ratio - rejected.ratio
        accuracy = (margins.sign() + 1).mean() / 2
        loss = self._mean_loss(chosen, rejected, targets[:, 0, -1] / CERTAIN)
        return {"loss": loss, "accuracy": accuracy, "margin": margins.mean()}

    def _mean_loss(self, chosen: Answers, rejected: Answers, preference: Tensor) -> Tensor:
        """Returns the expected loss if the chosen answer is the better one with probability ``preference [B]``."""
        wrong = self.label_smoothing
        preference = (preference - wrong) / (1 - 2 * wrong) if self.robust else wrong + (1 - 2 * wrong) * preference
        return (preference * self.loss(chosen, rejected) + (1 - preference) * self.loss(rejected, chosen)).mean()

    def compare(self, model: Model, inputs: Tensor, targets: Tensor) -> tuple[Answers, Answers]:
        """Returns the scores of the chosen and of the rejected answers, relative to the reference.

        Args:
            model: maps tokens to logits.
            inputs: int64 ``[B, 2, T]``, the prompt with the chosen answer, and with the rejected one.
            targets: int64 ``[B, 2, T]``, the next tokens, with :data:`UNSCORED` for prompt and padding.
        """
        assert self._reference is not None, "begin() makes the reference"
        answers = self._compare(model, self._reference, inputs, targets)
        if self._origin is None:
            return answers
        assert isinstance(self.loss, INPO)
        with torch.no_grad():
            before = self._compare(self._reference, self._origin, inputs, targets)
        chosen, rejected = (
            now._replace(ratio=now.ratio + self.loss.share * old.ratio) for now, old in zip(answers, before, strict=True)
        )
        return chosen, rejected

    def _compare(self, model: Model, reference: Model, inputs: Tensor, targets: Tensor) -> tuple[Answers, Answers]:
        tokens, answers = inputs.flatten(0, 1), targets.flatten(0, 1)
        if shortens := self._savings.apply_to(answers):
            tokens, answers = self._savings.cut(tokens, answers)
        if shortens and self._savings.replaces_layer:
            with torch.no_grad():
                reference_hidden, reference_layer = (
                    reference.hidden_states(tokens)
                    if isinstance(reference, ShardedReference)
                    else hidden_states(reference, tokens)
                )
            scores = self._savings.scores(partial(self._token_scores, reference_layer), model, tokens, answers, reference_hidden)
        else:
            scores = self._token_scores(reference, model, tokens, answers, tokens)
        sides = scores.view(3, *answers.shape).sum(-1).view(3, -1, 2)
        return Answers(*sides[..., 0].unbind()), Answers(*sides[..., 1].unbind())

    def _token_scores(self, reference: Model, model: Model, inputs: Tensor, targets: Tensor, reference_inputs: Tensor) -> Tensor:
        """Returns log-ratio, count and drift of each target, ``[3, *targets.shape]``. Both models may also be output layers."""
        with torch.no_grad():
            reference_logits = self.logits(reference, reference_inputs, targets)
            reference_losses = token_losses(reference_logits, targets)
            reference_log_probs = reference_logits.log_softmax(-1) if self.loss.by_token else None
            del reference_logits  # they are as large as the model's
        logits, scored = self.logits(model, inputs, targets), targets != UNSCORED
        ratios = reference_losses - token_losses(logits, targets)
        drifts = torch.zeros_like(ratios)
        if reference_log_probs is not None:
            drifts = F.kl_div(logits.log_softmax(-1), reference_log_probs, log_target=True, reduction="none").sum(-1) * scored
        return torch.stack([ratios, scored.to(ratios.dtype), drifts])


def _sha256_of(reference: nn.Module) -> str:
    """Hashes the reference, without the base under an adapter: its dtype may differ between hosts, and it has its own hash."""
    base = left_out(reference) if base_of(reference).adapter else set()
    return sha256_of({name: parameter for name, parameter in reference.named_parameters() if name not in base})
