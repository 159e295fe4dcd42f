"""Finds each parameter's gradient in a bucket of DDP, and remembers the buckets for a resumed run."""

from collections.abc import Sequence

import torch.distributed as dist
from torch import Tensor

from disttrain.core.complex_pairs import as_reals
from disttrain.core.memory_formats import is_permuted


def gradients_in(bucket: dist.GradBucket) -> list[Tensor]:  # type: ignore[name-defined]
    """Returns views of the bucket's buffer in the shapes of its parameters. The caller overwrites them by the means.

    DDP stores a gradient with its parameter's strides, and a complex one as pairs of reals. ``GradBucket.gradients()`` ignores
    both. A view need not be contiguous: ``reshape`` then gives a copy in logical order, and ``view`` fails.
    """
    parameters = bucket.parameters()
    if all(parameter.is_contiguous() and not parameter.is_complex() for parameter in parameters):
        flats = bucket.buffer().split([parameter.numel() for parameter in parameters])
        return [flat.view(parameter.shape) for flat, parameter in zip(flats, parameters, strict=True)]
    views = []
    for flat, parameter in zip(flat_gradients_in(bucket), parameters, strict=True):
        real = as_reals(parameter)
        if is_permuted(real):
            views.append(flat.as_strided(real.shape, real.stride()))
        else:
            views.append(flat.view(real.shape))
    return views


def flat_gradients_in(bucket: dist.GradBucket) -> list[Tensor]:  # type: ignore[name-defined]
    """Returns each parameter's part of the bucket's buffer, flat."""
    sizes = [as_reals(parameter).numel() for parameter in bucket.parameters()]
    reals = as_reals(bucket.buffer()).view(-1)  # in torch 2.9, the buffer of complex gradients is itself complex
    return list(reals.split(sizes))


class SavedBuckets:
    """Lets the first pass of a resumed run sum its gradients in the order of an undisturbed run.

    An all-reduce of more than two workers adds an entry's terms in an order that depends on its offset in the message. And DDP
    has a single bucket in its first pass, and its lasting ones only from the second on.

    Attributes:
        numbers: for each of the lasting buckets, the numbers of its parameters in the strategy's layout.
    """

    def __init__(self) -> None:
        self.numbers: list[list[int]] = []
        self._of_this_pass: list[list[int]] = []

    def note(self, numbers: list[int], is_last: bool) -> None:
        """Notes a bucket of a pass after the first."""
        self._of_this_pass.append(numbers)
        if is_last:
            self.numbers = self._of_this_pass
            self._of_this_pass = []

    def divide(self, numbers: list[int], gradients: Sequence[Tensor]) -> list[list[Tensor]] | None:
        """Groups the first pass's ``gradients`` into the saved buckets. ``numbers`` says which parameter each belongs to.

        Returns None if no buckets were saved, or if they have other parameters.
        """
        if sorted(numbers) != sorted(number for bucket in self.numbers for number in bucket):
            return None
        by_number = dict(zip(numbers, gradients, strict=True))
        return [[by_number[number] for number in bucket] for bucket in self.numbers]
