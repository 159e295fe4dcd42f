"""COSMOS (Liu et al., COSMOS: A Hybrid Adaptive Optimizer for Memory-Efficient Training of LLMs, arXiv 2502.17410).

The leading r directions of a gradient's row space are stepped as by SOAP: Adam's quotient in a slowly rotating basis U. The
remaining directions are stepped as by Muon, with Newton–Schulz. Besides the momentum it keeps r(m + n) + r² numbers per matrix,
where SOAP keeps 2mn + 2m² + 2n² in all.

With gradient G ``[m, n]``, momentum M, basis U ``[n, r]``, S ≈ Uᵀ·EMA(GᵀG)·U and the second moment V of GU, an update t is

    M ← β₁M + (1 − β₁)G                                    U' = orth(β₂US + (1 − β₂)GᵀGU),  T = UᵀU'
    S ← β₂TᵀST + (1 − β₂)(GU')ᵀ(GU')                       V ← β₂V + (1 − β₂)(GU')²
    Ĝ = ((1 − β₁)G + β₁M)/(1 − β₁ᵗ⁺¹)                      (Nesterov; else M/(1 − β₁ᵗ))
    A = (ĜU' ÷ √(V/(1 − β₂ᵗ)))U'ᵀ                          B = √(mn)·NORM(NewtonSchulz(Ĝ − ĜU'U'ᵀ))
    W ← (1 − ηλ)W − ηρ·√(mn)·NORM(A + γB)                  NORM(X) = X/‖X‖: the update's RMS is ηρ

ρ is ``lr_ratio``, and λ the weight decay. The paper's own text was not available to us: this follows the public code
(lliu606/COSMOS, of 2026-02-01), but:

- State owns its memory (in that code, the basis is a view of a full n × n matrix).
- ``nesterov=False`` has momentum.
- Gradients are not overwritten.
- The rank is clamped to the matrix's smaller side.
- The first basis needs no full SVD.
- Quotients of rounding errors are not scaled up: a residual below 1e-5 of the gradient counts as zero, and Adam's denominator is
  at least 1e-5 of its largest entry.
- No product is in TF32, whose errors of 5e-4 would pass both of these limits.
- A matrix whose gradient is all zeros only decays.
"""

import math
import warnings
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core.products import add_product, product
from disttrain.optim.base import optimizers
from disttrain.optim.matrices import MatrixOptimizerConfig, NSDtype, blocks
from disttrain.optim.matrix_optimizer import State
from disttrain.optim.muon import OrthogonalMomentum, newton_schulz
from disttrain.optim.subspace import initial_basis, orthonormalise
from disttrain.optim.torch_optimizers import Beta

LEAST_RESIDUAL = 1e-5
"""A residual outside the basis with less than this share of the gradient's norm counts as a rounding error."""
LEAST_DENOMINATOR = 1e-5
"""The smallest denominator, as a share of the matrix's largest."""
STACK_BYTES_PER_ENTRY = 30
"""A step's temporaries for each entry of a stack. Large matrices need up to 25, or 33 with Newton–Schulz in float32."""
DEFAULT_RANK = 64
"""Smaller matrices, such as adapters, lower this rank without a warning, because the user has not chosen it."""


@optimizers.register
class COSMOSConfig(MatrixOptimizerConfig):
    """COSMOS for matrices; AdamW, whose settings start with ``adamw_``, for the rest."""

    name: Literal["cosmos"] = "cosmos"
    lr: float = Field(2e-3, gt=0)
    """The peak learning rate. The schedule multiplies it. A matrix moves by lr × lr_ratio in the root mean square."""
    lr_ratio: float = Field(0.2, gt=0)
    """A factor for the steps of matrices. It does not change their weight decay."""
    betas: tuple[Beta, Beta] = (0.95, 0.95)
    """Decay rates of the momentum, and of the basis and the second moment."""
    eps: float = Field(1e-8, gt=0)
    """Added to the denominator, against division by zero."""
    rank: int = Field(DEFAULT_RANK, ge=1)
    """The number of leading directions that are updated as by SOAP. At most a matrix's smaller side."""
    gamma: float = Field(0.2, ge=0)
    """The weight of all other directions, which are updated as by Muon."""
    nesterov: bool = True
    """Step along a mix of gradient and momentum. false: along the momentum."""
    refresh_every: int = Field(1, ge=1)
    """Updates between two renewals of the basis."""
    ns_dtype: NSDtype = "auto"
    """The dtype of the Newton–Schulz iteration. auto: bfloat16 if every worker's device has matrix units for it (GPUs from Ampere
    on, CPUs with AMX), otherwise float32. A resumed run keeps what it had."""


class COSMOS(OrthogonalMomentum):
    """Steps the leading directions of each weight matrix as SOAP does, the rest as Muon does, and other parameters by AdamW.

    It needs little more memory than Muon. ``rank`` is the number of leading directions (arXiv 2502.17410).

    Args:
        params: parameters, or groups of them. Of the groups from ``build_param_groups(model)``, AdamW steps all that are not
            matrices. It also steps a group of your own with ``algorithm="adamw"``.
        **settings: the keys of :class:`COSMOSConfig`, with the same defaults, except ``name``, ``roles`` and ``sharding``.
            AdamW's settings begin with ``adamw_``.

    Example::

        from disttrain.optim import COSMOS, build_param_groups

        model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.LayerNorm(128))
        optimizer = COSMOS(build_param_groups(model), lr=2e-3, rank=16, adamw_lr=1e-3)
        model(torch.randn(8, 64))[:, 0].mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    """

    config_class: ClassVar[type[MatrixOptimizerConfig]] = COSMOSConfig
    gpu_stack_entries = 2**26  # a stack takes over 100 launches, whatever its size

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        super().add_param_group(param_group)
        group = self.param_groups[-1]
        is_chosen = group.get("rank", DEFAULT_RANK) != DEFAULT_RANK
        if is_chosen and any(min(block.shape[-2:]) < group["rank"] for block in blocks(group)):
            message = f"rank={group['rank']} is more than some matrices have: theirs is clamped to their smaller side"
            warnings.warn(message, stacklevel=4)  # the caller of the constructor

    def state_shapes(self, shape: tuple[int, ...], group: dict[str, Any]) -> dict[str, tuple[int, ...]]:
        *batch, m, n = shape
        rank = min(group["rank"], m, n)
        # M, U, S and V of the formulas at the top.
        return {"momentum": shape, "basis": (*batch, n, rank), "gram": (*batch, rank, rank), "second": (*batch, m, rank)}

    def direction(self, g: Tensor, state: State, step: int, group: dict[str, Any]) -> Tensor:
        """Updates the state of a stack of matrices, and returns A + γB, scaled to a root mean square of 1."""
        beta1, beta2 = group["betas"]
        if step == 1:  # a momentum that a restart has kept counts as part of the first gradient, or it would dwarf the new V
            g = g.add(state["momentum"], alpha=beta1 / (1 - beta1))
            state["momentum"].zero_()
        state["basis"], state["gram"], projected = update_basis(g, state["basis"], state["gram"], step, group)
        basis = state["basis"]
        momentum = state["momentum"].lerp_(g, 1 - beta1)
        state["second"] = torch.lerp(state["second"], projected.square(), 1 - beta2)
        # Newton–Schulz normalises its input, so it needs no bias correction.
        biased = torch.lerp(g, momentum, beta1) if group["nesterov"] else momentum  # Ĝ times `bias`
        del g  # the first step's is a copy
        in_basis = product(biased, basis)
        denominator = (state["second"] / (1 - beta2**step)).sqrt()
        denominator = denominator.maximum(LEAST_DENOMINATOR * denominator.amax((-2, -1), keepdim=True))
        num_decays = step + 1 if group["nesterov"] else step
        bias = 1 - beta1**num_decays
        direction = product(in_basis / bias / (denominator + group["eps"]), basis.mT)  # A
        has_other_directions = basis.shape[-1] < basis.shape[-2]
        if has_other_directions and group["gamma"] > 0:
            residual = add_product(biased, in_basis, basis.mT, beta=1, alpha=-1)  # biased − in_basis · Uᵀ
            del biased  # Newton–Schulz needs the memory
            add_residual_(direction, residual, _norm(in_basis), group)
        return direction.mul_(_over_norm(_size(direction), direction))

    def scale(self, m: int, n: int, group: dict[str, Any]) -> float:
        return float(group["lr_ratio"])


def update_basis(g: Tensor, basis: Tensor, gram: Tensor, step: int, group: dict[str, Any]) -> tuple[Tensor, Tensor, Tensor]:
    """Makes one step of orthogonal iteration on the EMA of GᵀG, β₂USUᵀ + (1 − β₂)GᵀG, without forming it.

    The first basis is made from G ``[k, m, n]`` alone. Returns the new U ``[k, n, r]`` and S ``[k, r, r]``, and GU.
    """
    beta2 = group["betas"][1]
    if step == 1:
        basis = initial_basis(g, basis.shape[-1])
        gram = torch.zeros_like(gram)
    elif (step - 1) % group["refresh_every"] == 0:
        new_basis = orthonormalise(beta2 * product(basis, gram) + (1 - beta2) * product(g.mT, product(g, basis)))
        change = product(basis.mT, new_basis)  # T
        gram = product(product(change.mT, gram), change)
        basis = new_basis
    projected = product(g, basis)
    gram = beta2 * gram + (1 - beta2) * product(projected.mT, projected)
    return basis, (gram + gram.mT) / 2, projected


def add_residual_(direction: Tensor, residual: Tensor, inside: Tensor, group: dict[str, Any]) -> None:
    """Adds γB to ``direction``, which is A. ``residual`` is Ĝ outside the basis, and ``inside`` the norm of Ĝ inside it."""
    norm = _norm(residual)
    orthogonal = newton_schulz(residual, getattr(torch, group["ns_dtype"]), norm).to(residual.dtype)
    is_significant = norm > LEAST_RESIDUAL * torch.hypot(norm, inside)  # the norm of the whole, by Pythagoras
    # Each matrix of the stack has its own flag. A branch on it would also make the host wait for the GPU.
    factor = _over_norm(group["gamma"] * _size(orthogonal), orthogonal) * is_significant
    direction.addcmul_(factor, orthogonal)


def _size(x: Tensor) -> float:
    """Returns √(mn), the norm of a matrix ``[m, n]`` whose root mean square is 1."""
    return math.sqrt(x.shape[-2] * x.shape[-1])


def _norm(x: Tensor) -> Tensor:
    return torch.linalg.vector_norm(x, dim=(-2, -1), keepdim=True)


def _over_norm(factor: float, x: Tensor) -> Tensor:
    """Returns ``factor``/‖x‖ of each matrix, ``[k, 1, 1]``; 0 where x is zero, or so small that the quotient would overflow."""
    norm = _norm(x)
    return torch.where(norm > factor * torch.finfo(x.dtype).tiny, factor / norm, 0.0)
