"""Losses for pairs of a chosen answer w and a rejected answer l to the same prompt.

With the model π and a frozen reference ρ, L_w = Σ_t log π(w_t) − log ρ(w_t) is the log-ratio of an answer, summed over its
tokens. D_w is the sum of KL(ρ ‖ π) over them.

We found the closed forms in :class:`R3M` and :class:`AdaptiveDPO`; the papers iterate. Nothing is differentiated through the
values that these two choose.
"""

import functools
import math
from typing import ClassVar, Literal, NamedTuple

import torch.nn.functional as F
from pydantic import Field
from torch import Tensor

from disttrain.core.component import ComponentConfig, Registry


class Answers(NamedTuple):
    """How likely some answers are, compared with the reference; float32 ``[B]`` each."""

    ratio: Tensor
    """The log-ratio L."""
    tokens: Tensor
    """The number of tokens in the answer."""
    drift: Tensor
    """The KL divergence D, if the loss is ``by_token``; else 0."""


class PreferenceLoss(ComponentConfig):
    """Maps chosen and rejected answers to the loss of each pair ``[B]``; it is its own config."""

    in_nats: ClassVar[bool] = True
    by_token: ClassVar[bool] = False  # whether the loss needs Answers.drift, a KL divergence at every token

    def __call__(self, chosen: Answers, rejected: Answers) -> Tensor:
        raise NotImplementedError


preference_losses = Registry(PreferenceLoss, "loss")


class BetaLoss(PreferenceLoss):
    beta: float = Field(0.1, gt=0)
    """How strongly the model is held to the reference: with a smaller beta, it moves further away."""


@preference_losses.register
class DPO(BetaLoss):
    """Direct preference optimization (arXiv 2305.18290).

    −log σ(β(L_w − L_l))
    """

    name: Literal["dpo"] = "dpo"

    def __call__(self, chosen: Answers, rejected: Answers) -> Tensor:
        return -F.logsigmoid(self.beta * (chosen.ratio - rejected.ratio))


@preference_losses.register
class IPO(BetaLoss):
    """Identity preference optimization (arXiv 2310.12036), with log-ratios per token. Unlike with DPO, a pair that is far enough
    apart is left alone.

    (L_w − L_l − 1/2β)²
    """

    name: Literal["ipo"] = "ipo"
    in_nats: ClassVar[bool] = False

    def __call__(self, chosen: Answers, rejected: Answers) -> Tensor:
        return (chosen.ratio / chosen.tokens - rejected.ratio / rejected.tokens - 1 / (2 * self.beta)).square()


@preference_losses.register
class INPO(PreferenceLoss):
    """Iterative Nash policy optimization (arXiv 2407.00617), for several rounds on the model's own answers. Each round's model is
    compared with a mix of the last round's and of the one before all rounds.

    (L_w − L_l − 1/2η)²
    """

    name: Literal["inpo"] = "inpo"
    origin: str = Field(min_length=1)
    """The weights before the first round: a run's folder, or a .safetensors file."""
    share: float = Field(1 / 3, ge=0, le=1)
    """How much these weights count in the mix."""
    eta: float = Field(0.005, gt=0)
    """How far the model may move in a round. The two answers' log-ratios should differ by 1/(2·eta)."""
    in_nats: ClassVar[bool] = False

    def __call__(self, chosen: Answers, rejected: Answers) -> Tensor:
        return (chosen.ratio - rejected.ratio - 1 / (2 * self.eta)).square()


@preference_losses.register
class SPPO(BetaLoss):
    """Self-play preference optimization (arXiv 2405.00675), for pairs that the model itself has written. It also keeps the chosen
    answer likely, where DPO only looks at the difference.

    ½[(L_w − 1/2β)² + (L_l + 1/2β)²]
    """

    name: Literal["sppo"] = "sppo"
    beta: float = Field(1e-3, gt=0)
    """How strongly the model is held to the reference. Log-ratios should reach 1/(2·beta) and its negative."""
    in_nats: ClassVar[bool] = False

    def __call__(self, chosen: Answers, rejected: Answers) -> Tensor:
        aim = 1 / (2 * self.beta)
        return ((chosen.ratio - aim).square() + (rejected.ratio + aim).square()) / 2


@preference_losses.register
class TDPO(BetaLoss):
    """Token-level DPO (arXiv 2404.11999): it also limits how far the model drifts from the reference at each token. For logits,
    it needs up to 2.3 times the memory of DPO.

    −log σ(β(L_w − L_l − α(D_l − D_w))), without gradients through D_w unless ``alpha`` is None.
    """

    name: Literal["tdpo"] = "tdpo"
    alpha: float | None = Field(0.5, ge=0)
    """The weight of the drift. null: the paper's first version (TDPO1), where it is 1 and the chosen answers' drift is trained
    too."""
    by_token: ClassVar[bool] = True

    def __call__(self, chosen: Answers, rejected: Answers) -> Tensor:
        drift = rejected.drift - chosen.drift if self.alpha is None else self.alpha * (rejected.drift - chosen.drift.detach())
        return -F.logsigmoid(self.beta * (chosen.ratio - rejected.ratio - drift))


@preference_losses.register
class R3M(BetaLoss):
    """DPO for data with wrong labels (R³M, arXiv 2406.15568): a pair that contradicts the model strongly is taken for an outlier,
    and pulls no harder than others.

    The minimum over δ ≥ 0 of −log σ(h + δ) + λδ, with h = β(L_w − L_l). The best δ is max(0, e − h), with e = log(1/λ − 1). So
    below e the loss is a line of slope −λ, the steepest there is.

    Args:
        beta: β, how strongly the model is held to the reference.
        penalty: λ, the steepest slope of a pair's loss.
    """

    name: Literal["r3m"] = "r3m"
    penalty: float = Field(0.75, ge=0.5, lt=1)
    """λ, the hardest that a pair can pull, where DPO has 1. Below 0.5, every pair would be an outlier from the beginning."""

    def __call__(self, chosen: Answers, rejected: Answers) -> Tensor:
        h, edge = self.beta * (chosen.ratio - rejected.ratio), math.log(1 / self.penalty - 1)
        return -F.logsigmoid(h.clamp(min=edge)) + self.penalty * (edge - h).clamp(min=0)


@preference_losses.register
class AdaptiveDPO(PreferenceLoss):
    """DPO with a scale of its own for each pair (Ada-DPO, arXiv 2406.02764): clear preferences may move the model further than
    those that are nearly ties.

    The minimum over τ in [τ₀, τ_max] of −τ log σ(Δ/τ) + (ρ₀ − log 2)τ, with Δ = L_w − L_l. The derivative in τ is H(σ(Δ/τ)) + ρ₀
    − log 2, with the binary entropy H. So the best τ is |Δ|/c, where H(σ(c)) = log 2 − ρ₀.
    """

    name: Literal["adaptive"] = "adaptive"
    lowest: float = Field(0.1, gt=0)
    """The smallest scale τ; it is the inverse of DPO's beta."""
    highest: float = Field(4.0, gt=0)
    """The largest scale."""
    radius: float = Field(0.1, gt=0, lt=0.69)
    """ρ₀: how freely pairs choose their scales. With a larger one, scales are smaller."""

    def check_settings(self) -> None:
        if self.highest <= self.lowest:
            raise ValueError(f"highest={self.highest} must be above lowest={self.lowest}")

    def __call__(self, chosen: Answers, rejected: Answers) -> Tensor:
        delta, entropy = chosen.ratio - rejected.ratio, math.log(2) - self.radius
        tau = (delta.detach().abs() / logit_of_entropy(entropy)).clamp(self.lowest, self.highest)
        return -tau * F.logsigmoid(delta / tau) - entropy * tau


@functools.cache
def logit_of_entropy(entropy: float) -> float:
    """Returns c > 0 with H(σ(c)) = ``entropy``, by bisection; H falls from log 2 to 0."""
    low, high = 0.0, 50.0
    for _ in range(60):
        c = (low + high) / 2
        p = 1 / (1 + math.exp(-c))
        low, high = (c, high) if -p * math.log(p) - (1 - p) * math.log1p(-p) > entropy else (low, c)
    return low
