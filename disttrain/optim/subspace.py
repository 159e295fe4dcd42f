"""Orthonormal bases for SOAP and COSMOS: the leading right singular vectors of a gradient, and a QR that is fast on GPUs.

All functions take stacks: any number of leading axes, the matrices in the last two.
"""

from functools import cache

import torch
from torch import Tensor

from disttrain.core.products import product
from disttrain.core.random import uniform

ROUNDS = 4
"""Subspace iterations for a first basis: 0.1 s for 768 × 3072 on one core. A more exact basis does not lower the loss."""
SHIFT = 1e-13
"""The shift of Cholesky QR: r times this is added to the diagonal of an r × r Gram matrix, to exceed its rounding errors."""
FAST_FLOAT64 = {(6, 0), (7, 0), (8, 0), (9, 0), (10, 0)}
"""Compute capabilities of GPUs with float64 at half the speed of float32: P100, V100, A100, H100, H200, B200. Others, like L4,
L40S, RTX and B300, have a 32nd or 64th."""
THIN = 128
"""Up to this many columns, as in adapters and the bases of COSMOS, even slow float64 is a small part of a step."""


def initial_basis(g: Tensor, rank: int) -> Tensor:
    """Approximates the ``rank`` ≤ n leading right singular vectors of ``g [..., m, n]``: ``[..., n, rank]``, orthonormal."""
    start = torch.randn(g.shape[-1], rank, generator=torch.Generator().manual_seed(0), dtype=torch.float64, device="cpu")
    basis = orthonormalise(start.to(g.dtype).to(g.device)).expand(*g.shape[:-2], -1, -1)
    for _ in range(ROUNDS):
        basis = orthonormalise(product(g.mT, product(g, basis)))
    projected = product(g, basis)
    vectors: Tensor = torch.linalg.eigh(product(projected.mT, projected)).eigenvectors  # by ascending singular value
    return product(basis, vectors.flip(-1))


def orthonormalise(p: Tensor) -> Tensor:
    """Returns an orthonormal basis of the span of the columns of ``p [..., n, r]``, r ≤ n, in the same shape.

    The result is the Q of a QR decomposition, up to the columns' signs. A CPU uses Householder QR, which is faster there. On a
    GPU, Householder QR handles the matrices one by one, but needs no float64. So a GPU uses Cholesky QR, unless there are many
    columns and its float64 is slow.
    """
    if p.is_cuda and (p.shape[-1] <= THIN or torch.cuda.get_device_capability(p.device) in FAST_FLOAT64):
        return cholesky_qr2(p)
    return torch.linalg.qr(p).Q


def cholesky_qr2(p: Tensor) -> Tensor:
    """CholeskyQR2 (Yamamoto et al., 2015) of matrices ``[..., n, r]``, r ≤ n: Q = P R⁻¹ with RᵀR = PᵀP, twice.

    Scaling the columns to length 1 first changes only the condition number, by orders of magnitude for the power-law spectra of
    gradients. The Gram matrices are float64.

    Dependent columns would stop the first factorisation, so its Gram matrix is shifted ("Shifted CholeskyQR for computing the QR
    factorization of ill-conditioned matrices", arXiv 1809.11085). What these columns then lack in length is filled up with noise
    from outside the span. So it always succeeds, and the host need not wait for a GPU to check for a failure.
    """
    q = _cholesky_qr(_unit_columns(p.double()), SHIFT * p.shape[-1])
    missing = torch.eye(p.shape[-1], dtype=q.dtype, device=q.device) - q.mT @ q  # about zero for independent columns
    draw = _kept_noise if p.shape[-1] <= THIN else _noise
    noise = draw(p.shape[-2], p.shape[-1], q.device)
    noise = (noise - q @ (q.mT @ noise)) * (12 / p.shape[-2]) ** 0.5  # columns about as long as those of q
    return _cholesky_qr(q + noise @ (missing @ missing)).to(p.dtype)  # squaring `missing` makes its rounding errors vanish


def _noise(n: int, r: int, device: torch.device) -> Tensor:
    """Returns uniform noise ``[n, r]`` around zero, in float64. It is the same in every call."""
    return uniform(torch.arange(r, device=device), n).mT.double().sub_(0.5)


_kept_noise = cache(_noise)
"""Saves 18 launches in each call. Only thin noise is kept: that of SOAP's square bases would take hundreds of megabytes."""


def _unit_columns(p: Tensor) -> Tensor:
    """Scales nonzero columns to length 1, in two steps.

    If a parameter gets only zero gradients, these columns decay until their squares would underflow.
    """
    tiny = torch.finfo(p.dtype).tiny
    p = p / p.abs().amax(-2, keepdim=True).clamp_(min=tiny)
    return p.div_(torch.linalg.vector_norm(p, dim=-2, keepdim=True).clamp_(min=tiny))


def _cholesky_qr(p: Tensor, shift: float = 0.0) -> Tensor:
    gram = p.mT @ p
    gram.diagonal(dim1=-2, dim2=-1).add_(shift)
    factor: Tensor = torch.linalg.cholesky_ex(gram).L
    return torch.linalg.solve_triangular(factor.mT, p, upper=True, left=False)
