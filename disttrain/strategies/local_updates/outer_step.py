"""The outer step, which applies the mean of the workers' deltas to the anchor, as a plain function of vectors.

A delta is the parameters at a round's start minus those at its end. With x the anchor, Δ the mean delta of a round, m the outer
momentum and α the outer learning rate:

    m ← β m + Δ        x ← x − α clip(m)              heavy ball: SlowMo (arXiv 1910.00643), CO2 (arXiv 2401.16265)
    m ← β m + Δ        x ← x − α clip(Δ + β m)        Nesterov, as torch.optim.SGD has it: DiLoCo (arXiv 2311.08105)

β = 0 and α = 1 average the workers' parameters: local SGD (arXiv 1805.09767). SlowMo's paper divides Δ by the inner learning rate
and multiplies the step by it. We leave out both, as DiLoCo and the authors' code of CO2 do, so that momentum and clip have the
unit of parameters.

The optional *isotropic step* comes first. It makes the singular values of each matrix in Δ about equal, by Muon's Newton-Schulz
iteration. That restores the directions that averaging over workers has shrunk. Both steps run in the training loop's thread.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from disttrain.core.batching import in_batches
from disttrain.core.parameters import Layout
from disttrain.optim.muon import iterated

THIN = 128
"""Matrices whose smaller side is at most this, as in adapters, are cheap in float64 even on a GPU that is slow at it."""
STACK_SHARE = 1 / 16
"""Matrices of equal shape are copied into stacks. To save memory, a stack ends at this share of the model."""
MOST_STACKED = 2**22
"""A stack also ends at this number of entries."""


def isotropic(matrices: Tensor) -> Tensor:
    """Replaces the singular values of ``[..., m, n]`` by about their mean.

    Entries that are zero stay zero, because they may be frozen or pruned.

    Anchors must stay equal across hardware, and each round's rounding errors stay in them for ever. So this computes in float64.
    Large matrices on a GPU take float32 without TF32 (`core/products.py`). They also forgo the shortcut of iterating on the Gram
    matrix XXᵀ, whose errors would grow by 10⁵.
    """
    is_cheap = not matrices.is_cuda or min(matrices.shape[-2:]) <= THIN
    x = matrices.double() if is_cheap else matrices
    with torch.autocast(x.device.type, enabled=False):  # a script may step inside one
        # The polar factor UVᵀ, by Newton-Schulz. The lambda says when to iterate on the Gram matrix.
        polar = iterated(x, x.dtype, None, lambda wide: is_cheap and wide.shape[-1] >= 2 * wide.shape[-2])
        polar.mul_(x != 0)
    # The least-squares factor from the polar factor to x, which is about the mean singular value.
    size = (x * polar).sum((-2, -1), keepdim=True) / polar.square().sum((-2, -1), keepdim=True).clamp_min(1e-30)
    return polar.mul_(size).to(matrices.dtype)


def strips_of(matrix: Tensor, strip_width: int | None) -> tuple[Tensor, ...]:
    """Returns views that divide a matrix's smaller side about equally, into parts of at most ``strip_width``."""
    rows, columns = matrix.shape
    if strip_width is None or min(rows, columns) <= strip_width:
        return (matrix,)
    num_strips = -(-min(rows, columns) // strip_width)  # rounded up
    return matrix.tensor_split(num_strips, dim=1 if rows > columns else 0)


def map_matrices_(
    function: Callable[[Tensor], Tensor],
    mean: Tensor,
    layout: Layout,
    device: torch.device,
    model_entries: int,
    strip_width: int | None = None,
) -> None:
    """Overwrites each matrix in ``mean [1, d]``, whole or strip by strip. Equal shapes are computed together, on ``device``.

    The work for each entry is proportional to the smaller side, so strips keep it from growing with the model's width.
    ``function`` maps a stack ``[k, m, n]`` to its new values. ``model_entries``, the whole model's size, limits a stack.
    """
    by_shape: dict[tuple[int, ...], list[Tensor]] = {}
    for param in layout.params:
        if len(param.shape) == 2:
            for strip in strips_of(param.of(mean[0]), strip_width):
                by_shape.setdefault(strip.shape, []).append(strip)
    limit = min(MOST_STACKED, int(STACK_SHARE * model_entries))
    for strips in by_shape.values():
        for views in in_batches(strips, Tensor.numel, limit):
            results = function(torch.stack(views).to(device)).to(mean.device)
            torch._foreach_copy_(views, list(results.contiguous()))


@dataclass(frozen=True)
class OuterStep:
    """The outer optimizer: SGD with rate α and momentum β. ``clip`` limits each entry before it is multiplied by α."""

    lr: float = 1.0
    momentum: float = 0.0
    nesterov: bool = False
    clip: float | None = None
    isotropic: bool = False  # applied by shape_()
    strip_width: int | None = None  # for the isotropic step; None: whole matrices
    other_lrs: tuple[float, float] | None = None  # (for vectors, for tensors with over two axes); None: lr

    @property
    def description(self) -> str:
        momentum = f", outer_momentum {self.momentum:.3g}" if self.momentum else ""
        vectors = f" ({self.other_lrs[0]:g} for vectors)" if self.other_lrs else ""
        return f"outer_lr {self.lr:.3g}{vectors}{momentum}" + (", isotropic" if self.isotropic else "")

    def shape_(self, mean: Tensor, layout: Layout, device: torch.device, model_entries: int) -> None:
        """Applies the isotropic step and ``other_lrs``, which depend on the parameters' shapes, to ``mean [1, d]`` in place."""
        if self.isotropic:
            map_matrices_(isotropic, mean, layout, device, model_entries, self.strip_width)
        if not self.other_lrs:
            return
        vector_lr, tensor_lr = self.other_lrs
        for param in layout.params:
            if len(param.shape) != 2:
                lr = tensor_lr if len(param.shape) > 2 else vector_lr
                param.flat(mean).mul_(lr / self.lr)  # step_() multiplies by self.lr

    def step_(self, anchor: Tensor, momentum: Tensor, delta: Tensor) -> Tensor:
        """Updates an anchor and its momentum in place; overwrites ``delta``, and returns the direction that was taken."""
        direction = delta
        if self.momentum:
            momentum.mul_(self.momentum).add_(delta)
            direction = delta.add_(momentum, alpha=self.momentum) if self.nesterov else momentum
        if self.clip is not None:
            direction = direction.clamp(-self.clip, self.clip)
        anchor.sub_(direction, alpha=self.lr)
        return direction
