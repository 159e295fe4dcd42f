"""Handles tensors whose entries lie in memory in an unusual order. The logical order is that of a contiguous tensor."""

from torch import Tensor


def is_permuted(tensor: Tensor) -> bool:
    """Returns whether a tensor's memory is dense, but not in logical order: as with ``channels_last``, or a transposed weight.

    Autograd and DDP give the gradient of such a parameter the same strides. Any other parameter gets a contiguous gradient.
    """
    if tensor.is_contiguous():
        return False
    slowest_first = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    return tensor.detach().permute(slowest_first).is_contiguous()


def strided_like(values: Tensor, like: Tensor) -> Tensor:
    """Returns ``values`` with the strides of the dense tensor ``like``: a copy, unless they have them already."""
    if values.layout != like.layout or values.stride() == like.stride():
        return values
    return values.new_empty_strided(like.shape, like.stride()).copy_(values)
