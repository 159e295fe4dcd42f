"""Muon (Jordan, https://kellerjordan.github.io/posts/muon/): steps along the orthogonalised momentum of a weight matrix.

    B ← μB + (1 − μ)G      Ĝ = (1 − μ)G + μB (Nesterov; else B)      W ← (1 − ηλ)W − η·s·NewtonSchulz(Ĝ)

G is the gradient of a matrix W ``[m, n]``, and B its momentum. The factor s is √max(1, m/n) or 0.2·√max(m, n). With the latter a
matrix moves about as far as with AdamW at the same learning rate (Moonlight, arXiv 2502.16982).

Differences from torch.optim.Muon: matrices of one shape are computed together, a matrix whose gradient is all zeros only decays,
and bfloat16 parameters with ``nesterov=False`` keep their momentum (PyTorch #194664).

Newton–Schulz approximates UVᵀ for a matrix UΣVᵀ by matrix products alone. Each iteration maps X to aX + (bA + cA²)X with A = XXᵀ.
This keeps the singular vectors and maps every singular value σ to the odd polynomial aσ + bσ³ + cσ⁵. After division by the
Frobenius norm all σ are in [0, 1].
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core.products import add_product, product
from disttrain.optim.base import optimizers
from disttrain.optim.matrices import MatrixOptimizerConfig, NSDtype, blocks
from disttrain.optim.matrix_optimizer import MatrixOptimizer, State

COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""Jordan's coefficients a, b and c. Five iterations multiply small σ by 485, and bring the largest to at most 1.2."""
ITERATIONS = 5
LEAST_NORM = 1e-15
"""The smallest norm to divide by; a zero matrix stays zero."""


def newton_schulz(x: Tensor, dtype: torch.dtype = torch.bfloat16, norm: Tensor | None = None) -> Tensor:
    """Replaces the singular values of matrices ``[..., m, n]`` by about 1.

    The products and the result have ``dtype``. The Frobenius norms ``[..., 1, 1]`` are computed in ``x``'s own dtype unless they
    are given (torch's Muon uses bfloat16), so the result does not depend on the gradient's size.

    In float32 and float64 the result for a matrix is the same alone and in a stack. In bfloat16 on a CPU, oneDNN chooses its
    kernels by the stack's size, and in about 1 of 100 matrices some last bits differ.
    """
    return iterated(x, dtype, norm, _is_for_gram)


def iterated(x: Tensor, dtype: torch.dtype, norm: Tensor | None, is_for_gram: Callable[[Tensor], bool]) -> Tensor:
    """Computes :func:`newton_schulz`. ``is_for_gram`` gets the stack ``[k, a, b]``, a ≤ b; True chooses :func:`_on_gram`."""
    transposed = x.shape[-2] > x.shape[-1]
    if transposed:  # so that XXᵀ has the size of the smaller side
        x = x.mT
    if norm is None:
        norm = torch.linalg.vector_norm(x, dim=(-2, -1), keepdim=True)
    x = (x / norm.clamp(min=LEAST_NORM)).to(dtype).contiguous()
    shape = x.shape
    x = x.flatten(0, -3) if x.ndim > 2 else x[None]
    iterate = _on_gram if is_for_gram(x) else _directly
    x = iterate(x).view(shape)
    return x.mT if transposed else x


def _directly(x: Tensor) -> Tensor:
    a, b, c = COEFFICIENTS
    for _ in range(ITERATIONS):
        gram = product(x, x.mT)
        gram = add_product(gram, gram, gram, beta=b, alpha=c)
        x = add_product(x, gram, x, beta=a)
    return x


def _on_gram(x: Tensor) -> Tensor:
    """Iterates the polynomial Q with X = Q(XXᵀ)·X₀ instead of X, so that the products have the size of the smaller side."""
    a, b, c = COEFFICIENTS
    gram = product(x, x.mT)
    q = None
    for number in range(1, ITERATIONS + 1):
        p = add_product(gram, gram, gram, beta=b, alpha=c)
        p.diagonal(dim1=-2, dim2=-1).add_(a)
        q = p if q is None else product(p, q)
        if number < ITERATIONS:
            gram = product(product(p, gram), p)
    assert q is not None
    return product(q, x)


def _is_for_gram(x: Tensor) -> bool:
    """Whether :func:`_on_gram` is cheaper, and its rounding errors stay small.

    For a × b matrices it costs 34a³ + 4a²b operations instead of 10a³ + 20a²b: less from b = 1.5a on. A rounding error of the
    Gram matrix grows with the square of the slope at 0, by 10⁵ in five iterations. In float32 this is acceptable: errors are up
    to 3e-3, for spectra so steep that bfloat16 is off by 0.1 with either method. In bfloat16 it is not.
    """
    a, b = x.shape[-2:]
    return b >= 2 * a and x.dtype == torch.float32


def pull_(momentum: Tensor, own: Tensor, mean: Tensor, share: float) -> None:
    """Moves momenta ``[k, m, n]`` a ``share`` of the way to the workers' mean momentum, without exchanging any momentum.

    The gap is estimated from this worker's ``own`` delta D and the workers' ``mean`` delta D̄. A momentum has the polar
    decomposition B = PU, and Muon steps along U. So D is about cU, and BDᵀ about cP. Workers have much the same P, because it
    holds the sizes of their gradients. The gap is then P(D̄ − D)/c, where c follows from ‖P‖ = ‖B‖.
    """
    norms = torch.stack([torch.linalg.matrix_norm(x, keepdim=True) for x in (momentum, own, mean)])
    size, own_size, mean_size = norms.clamp_(min=LEAST_NORM)
    if momentum.shape[-2] > momentum.shape[-1]:  # so that P has the size of the smaller side
        momentum = momentum.mT
        own = own.mT
        mean = mean.mT
    p = torch.bmm(momentum, own.mT).div_(size * own_size)  # BDᵀ / (‖B‖ ‖D‖)
    # Two floors keep the gap small: ‖p‖² is about 1/n even if B and D are unrelated, and a newcomer's D is shorter than D̄.
    square = torch.linalg.matrix_norm(p, keepdim=True).square_().clamp_(min=0.25 / momentum.shape[-1])
    p.mul_(size / square / torch.maximum(own_size, mean_size))  # now P/c
    momentum.baddbmm_(p, mean - own, alpha=share)


class OrthogonalMomentum(MatrixOptimizer):
    """The base of optimizers that step roughly along their orthogonalised momentum, so that :func:`pull_` applies to them."""

    normalises_steps = True
    rowwise_entries = ("momentum",)

    def pull_momentum(
        self, deltas: Mapping[Tensor, tuple[Tensor, Tensor]], share: float, first_rows: Mapping[Tensor, int] | None = None
    ) -> None:
        """Moves momenta this ``share`` of the way to the workers' mean. ``deltas`` has each parameter's own and mean delta.

        ``thin_link`` calls it when it applies a mean. A delta may cover only some rows, from the parameter's entry in
        ``first_rows`` on. These rows count as one matrix.
        """
        for block in (block for group in self._matrix_groups() for block in blocks(group)):
            if block.parameter not in deltas or not self._owns(block) or self._sharded.is_owned_elsewhere(block):
                continue
            own, mean = deltas[block.parameter]
            first = first_rows.get(block.parameter, 0) if first_rows else 0
            # These rows of the parameter are both in the block and in the deltas.
            start = max(block.start, first)
            stop = min(block.stop, first + len(own))
            if start < stop:
                momentum = self.state[block.parameter][block.key("momentum")][start - block.start : stop - block.start]
                momentum = momentum.view(-1, *momentum.shape[-2:])
                own = own[start - first : stop - first].view_as(momentum).to(momentum)
                mean = mean[start - first : stop - first].view_as(momentum).to(momentum)
                with torch.autocast(momentum.device.type, enabled=False):  # a script may step inside autocast
                    pull_(momentum, own, mean, share)


@optimizers.register
class MuonConfig(MatrixOptimizerConfig):
    """Muon for matrices; AdamW, whose settings start with ``adamw_``, for the rest."""

    name: Literal["muon"] = "muon"
    lr: float = Field(4e-3, gt=0)
    """The peak learning rate of the matrices. The schedule multiplies it."""
    momentum: float = Field(0.95, ge=0, lt=1)
    """The decay rate of the momentum."""
    nesterov: bool = True
    """Orthogonalise a mix of gradient and momentum. false: the momentum."""
    adjust: Literal["original", "match_rms_adamw"] = "match_rms_adamw"
    """A factor for the step of a matrix [m, n]. match_rms_adamw: 0.2 · √max(m, n), so that it moves about as far as with AdamW at
    the same lr. original: √max(1, m / n)."""
    ns_dtype: NSDtype = "auto"
    """The dtype of the Newton–Schulz iteration. auto: bfloat16 if every worker's device has matrix units for it (GPUs from Ampere
    on, CPUs with AMX), otherwise float32. A resumed run keeps what it had."""


class Muon(OrthogonalMomentum):
    """Steps each weight matrix along its orthogonalised momentum, and all other parameters by AdamW.

    It keeps one number for each entry of a matrix, where AdamW keeps two. Learning rates that suit AdamW are a good start. A step
    mixes a matrix's entries: masking their gradients freezes whole rows or columns, but not single entries.

    Args:
        params: parameters, or groups of them. Of the groups from ``build_param_groups(model)``, AdamW steps all that are not
            matrices. It also steps a group of your own with ``algorithm="adamw"``.
        **settings: the keys of :class:`MuonConfig`, with the same defaults, except ``name``, ``roles`` and ``sharding``.
            AdamW's settings begin with ``adamw_``.

    Example::

        from disttrain.optim import Muon, build_param_groups

        model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.LayerNorm(128))
        optimizer = Muon(build_param_groups(model), lr=4e-3, adamw_lr=2e-3)
        model(torch.randn(8, 64))[:, 0].mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    """

    config_class: ClassVar[type[MatrixOptimizerConfig]] = MuonConfig

    def state_shapes(self, shape: tuple[int, ...], group: dict[str, Any]) -> dict[str, tuple[int, ...]]:
        return {"momentum": shape}

    def direction(self, g: Tensor, state: State, step: int, group: dict[str, Any]) -> Tensor:
        momentum = state["momentum"].lerp_(g, 1 - group["momentum"])
        smoothed = torch.lerp(g, momentum, group["momentum"]) if group["nesterov"] else momentum
        return newton_schulz(smoothed, getattr(torch, group["ns_dtype"])).to(g.dtype)

    def scale(self, m: int, n: int, group: dict[str, Any]) -> float:
        return math.sqrt(max(1, m / n)) if group["adjust"] == "original" else 0.2 * math.sqrt(max(m, n))
