"""Complex tensors as pairs of reals. Strategies, compressors and our optimizers see only those."""

import torch
from torch import Tensor


def as_reals(tensor: Tensor) -> Tensor:
    """Returns a complex tensor as a real view ``[..., 2]``, and any other tensor as it is."""
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def shape_as_reals(tensor: Tensor) -> tuple[int, ...]:
    return (*tensor.shape, 2) if tensor.is_complex() else tuple(tensor.shape)


def complex_if(like: Tensor, reals: Tensor) -> Tensor:
    """Undoes :func:`as_reals` if ``like`` is complex."""
    return torch.view_as_complex(reals) if like.is_complex() else reals


def gradient_as_reals(parameter: Tensor) -> Tensor:
    """Returns :func:`as_reals` of a parameter's gradient. Autograd may leave a lazy conjugate, which has no such view."""
    assert parameter.grad is not None
    if parameter.grad.is_conj():
        parameter.grad = parameter.grad.resolve_conj()
    return as_reals(parameter.grad)
