"""Retired settings of optimizers and schedules."""

import math
from typing import Any, Literal

import torch
from pydantic import Field
from torch import Tensor, nn

from disttrain.optim.cosmos import LEAST_DENOMINATOR, LEAST_RESIDUAL, update_basis
from disttrain.optim.muon import newton_schulz

Decay = Literal["matrices", "weights", "all"]
NO_DECAY = {"matrices": frozenset({"embedding", "norm", "bias"}), "weights": frozenset({"norm", "bias"}), "all": frozenset()}

Coefficients = Literal["jordan", "quintic", "polar_express", "deepseek"]
TABLES = {
    "quintic": (
        (4.0848, -6.8946, 2.9270),
        (3.9505, -6.3029, 2.6377),
        (3.7418, -5.5913, 2.3037),
        (2.8769, -3.1427, 1.2046),
        (2.8366, -3.0525, 1.2012),
    ),
    "polar_express": (
        (8.15655, -22.48329, 15.87877),
        (4.04293, -2.80892, 0.50002),
        (3.89167, -2.77248, 0.50606),
        (3.28575, -2.36813, 0.46449),
        (2.34654, -1.70978, 0.42324),
    ),
    "deepseek": ((3.4445, -4.775, 2.0315),) * 8 + ((2.0, -1.5, 0.5),) * 2,
}
"""The coefficients of each Newton–Schulz iteration."""


def _decayed(groups: list[dict[str, Any]], decay: Decay) -> list[dict[str, Any]]:
    """A group without a weight decay of its own has the optimizer's."""
    for group in groups:
        if group["role"] not in NO_DECAY[decay]:
            group.pop("weight_decay", None)
    return groups


def with_decay(base: Any) -> Any:
    class Config(base):
        decay: Decay = "matrices"

        def groups(self, module: nn.Module) -> list[dict[str, Any]]:
            return _decayed(super().groups(module), self.decay)

    return Config


def with_matrix_settings(base: Any) -> Any:
    name = base.model_fields["name"].default

    class Config(base):
        adamw_eps: float = Field(1e-8, gt=0)
        adamw_decay: Decay = "matrices"

        def groups(self, module: nn.Module) -> list[dict[str, Any]]:
            return _decayed(super().groups(module), self.adamw_decay)

        @classmethod
        def adopt_optimizer(cls) -> None:
            """Makes an optimizer class that knows these settings. It has today's name, which checkpoints hold."""
            methods: dict[str, dict[str, Any]] = {
                "muon": {"direction": _muon},
                "cosmos": {"direction": _cosmos, "state_shapes": _cosmos_shapes},
            }
            type(base.optimizer.__name__, (base.optimizer,), {"config_class": cls, **methods.get(name, {})})

    class Orthogonalising(Config):
        coefficients: Coefficients = "jordan"

    class Cosmos(Orthogonalising):
        gamma_scaling: Literal["fixed", "width"] = "fixed"
        project: Literal["in", "min"] = "in"
        parity: Literal["corrected", "reference"] = "corrected"

    return {"muon": Orthogonalising, "cosmos": Cosmos}.get(name, Config)


def _norm(x: Tensor) -> Tensor:
    return torch.linalg.vector_norm(x, dim=(-2, -1), keepdim=True)


def _over_norm(factor: float, x: Tensor) -> Tensor:
    return torch.where(_norm(x) > factor * torch.finfo(x.dtype).tiny, factor / _norm(x), 0.0)


def _orthogonalised(x: Tensor, group: dict[str, Any]) -> Tensor:
    name = group["coefficients"]
    dtype = getattr(torch, group["ns_dtype"])
    if name == "jordan":
        return newton_schulz(x, dtype).to(x.dtype)
    tall = x.shape[-2] > x.shape[-1]
    margin = 1.02 if name == "polar_express" else 1.0  # a singular value that rounding has put above 1 would grow
    y = x.mT if tall else x
    y = (y / (_norm(y) * margin).clamp(min=1e-15)).to(dtype).contiguous()
    for a, b, c in TABLES[name]:
        gram = torch.bmm(y, y.mT)
        y = torch.baddbmm(y, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), y, beta=a)
    return (y.mT if tall else y).to(x.dtype)


def _muon(self: Any, g: Tensor, state: dict[str, Tensor], step: int, group: dict[str, Any]) -> Tensor:
    momentum = state["momentum"].lerp_(g, 1 - group["momentum"])
    return _orthogonalised(torch.lerp(g, momentum, group["momentum"]) if group["nesterov"] else momentum, group)


def _cosmos_shapes(self: Any, shape: tuple[int, ...], group: dict[str, Any]) -> dict[str, tuple[int, ...]]:
    *batch, m, n = shape
    rank = min(group["rank"], m, n)
    if group["project"] == "min" and m < n:
        m, n = n, m
    return {"momentum": shape, "basis": (*batch, n, rank), "gram": (*batch, rank, rank), "second": (*batch, m, rank)}


def _cosmos(self: Any, g: Tensor, state: dict[str, Tensor], step: int, group: dict[str, Any]) -> Tensor:
    """COSMOS with the basis on either side, a gamma that may follow the width, and the reference code's lack of guards."""
    beta1, beta2 = group["betas"]
    guarded = group["parity"] == "corrected"
    turned = group["project"] == "min" and g.shape[-2] < g.shape[-1]
    momentum = state["momentum"].lerp_(g, 1 - beta1)
    if turned:
        g, momentum = g.mT, momentum.mT
    width, rank = state["basis"].shape[-2:]
    if step == 1 and not guarded:
        basis = torch.linalg.svd(g, full_matrices=False).Vh[..., :rank, :].mT.contiguous()
        projected = g @ basis
        gram = (1 - beta2) * (projected.mT @ projected)
        gram = (gram + gram.mT) / 2
    else:
        basis, gram, projected = update_basis(g, state["basis"], state["gram"], step, group)
    state.update(basis=basis, gram=gram, second=torch.lerp(state["second"], projected.square(), 1 - beta2))
    biased = torch.lerp(g, momentum, beta1) if group["nesterov"] else momentum.clone()
    z = torch.bmm(biased, basis)
    denominator = (state["second"] / (1 - beta2**step)).sqrt()
    if guarded:
        denominator = denominator.maximum(LEAST_DENOMINATOR * denominator.amax((-2, -1), keepdim=True))
    direction = torch.bmm(z / (1 - beta1 ** (step + group["nesterov"])) / (denominator + group["eps"]), basis.mT)
    size = math.sqrt(g.shape[-2] * g.shape[-1])
    gamma = group["gamma"] * (math.sqrt(rank / width) if group["gamma_scaling"] == "width" else 1.0)
    if rank < width and gamma > 0:
        residual = biased.baddbmm_(z, basis.mT, alpha=-1)
        rest = _orthogonalised(residual, group)
        weight = _over_norm(gamma * size, rest)
        if guarded:
            weight = weight * (_norm(residual) > LEAST_RESIDUAL * torch.hypot(_norm(residual), _norm(z)))
        direction.addcmul_(weight, rest)
    direction.mul_(_over_norm(size, direction))
    return direction.mT if turned else direction


def with_exponential_decay(base: Any) -> Any:
    class Config(base):
        decay_shape: Literal["exponential"] = "exponential"

        def check_settings(self) -> None:
            super().check_settings()
            if self.minimum_lr_ratio == 0:
                raise ValueError("decay_shape=exponential never reaches minimum_lr_ratio=0; give it an end, such as 0.01")

        def multiplier(self, update: int, total_updates: int) -> float:
            end = round((1 - self.constant_ratio) * total_updates)
            start = round((1 - self.constant_ratio - self.decay_ratio) * total_updates)
            if start <= update < end:
                return float(self.minimum_lr_ratio ** ((update - start) / (end - start)))
            return float(super().multiplier(update, total_updates))

    return Config
