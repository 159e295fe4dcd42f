"""Matrix products and vector norms that have float32's precision on every device.

TF32 rounds the factors of a float32 product to 11 bits. It is a switch of the whole process, which cannot be turned off for one
product while other threads compute. So each factor is split into a part that TF32 holds exactly, and a small remainder. See
"Recovering single precision accuracy from Tensor Cores while surpassing the FP32 theoretical peak performance" (arXiv
2203.03341).
"""

import torch
from torch import Tensor

from disttrain.core.older_torch import may_round_products

FIRST_WITH_TF32 = 8
"""The major compute capability of Ampere."""
KEPT_BY_TF32 = -(1 << 13)
"""A mask for the bits of a float32, without the lowest 13."""
SUMMED_AT_ONCE = 2**16
"""A CPU adds squares one after the other, so the error of a norm grows with its length: to a percent, for a large model."""


def product(a: Tensor, b: Tensor) -> Tensor:
    """Returns ``a @ b``, also where the process lets products round their factors."""
    if not rounds_factors(a):
        return a @ b
    if not a.is_cuda:  # a CPU may round to bfloat16, and is quick in float64
        return (a.double() @ b.double()).float()
    high_a = (a.view(torch.int32) & KEPT_BY_TF32).view(torch.float32)
    high_b = (b.view(torch.int32) & KEPT_BY_TF32).view(torch.float32)
    small = ((a - high_a) @ b).add_(high_a @ (b - high_b))
    return small.add_(high_a @ high_b)


def add_product(c: Tensor, a: Tensor, b: Tensor, beta: float, alpha: float = 1.0) -> Tensor:
    """Returns ``beta * c + alpha * product(a, b)`` for stacks of matrices."""
    if not rounds_factors(a):
        return torch.baddbmm(c, a, b, beta=beta, alpha=alpha)
    return product(a, b).mul_(alpha).add_(c, alpha=beta)


def rounds_factors(x: Tensor) -> bool:
    """Returns whether ``torch.matmul`` may round ``x`` to TF32 or bfloat16 before it multiplies."""
    if x.dtype != torch.float32:
        return False
    if x.is_cuda:
        return may_round_products("cuda") and torch.cuda.get_device_capability(x.device)[0] >= FIRST_WITH_TF32
    return x.is_cpu and may_round_products("cpu")


def lengths(x: Tensor) -> Tensor:
    """Returns the Euclidean norms ``[..., 1]`` of vectors ``[..., d]``."""
    d = x.shape[-1]
    if d > SUMMED_AT_ONCE:
        blocks, rest = x.split([d - d % 1024, d % 1024], dim=-1)
        block_norms = torch.linalg.vector_norm(blocks.unflatten(-1, (-1, 1024)), dim=-1)
        return lengths(torch.cat([block_norms, rest], dim=-1))  # a block's norm stands in for its entries
    found: Tensor = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
    return found
