"""Cuts a vector into equal parts, one for each of several workers, which then compresses or averages only that part.

A matrix is cut so that its parts are matrices too, because some compressors need rows and columns.
"""

from collections.abc import Sequence
from math import ceil, prod
from typing import NamedTuple

import torch.nn.functional as F
from torch import Tensor

SHORT_SIDE = 32
"""A side below this length counts as short. :func:`as_matrix` takes a short last axis for that of a convolution's kernel, and
:meth:`Parts.of` avoids parts with so few rows."""


def cut(x: Tensor, num_parts: int, filling: float = 0.0) -> Tensor:
    """Cuts vectors ``[..., d]`` into equal parts ``[..., num_parts, ⌈d / num_parts⌉]``, with ``filling`` after the end."""
    return Parts.flat(x.shape[-1], num_parts).cut(x, filling)


def as_matrix(shape: Sequence[int]) -> tuple[int, int]:
    """Returns a parameter's numbers of rows and columns. A convolution has a row for each filter; experts' rows are joined."""
    if len(shape) < 2:
        return prod(shape), 1
    if shape[-1] >= SHORT_SIDE:
        return prod(shape[:-1]), shape[-1]
    return shape[0], prod(shape[1:])


class Parts(NamedTuple):
    """The ``number`` parts of a matrix: blocks of its rows, or else of its columns. The last ones are padded."""

    rows: int
    columns: int
    number: int
    by_columns: bool = False
    row_shape: tuple[int, ...] = ()
    """The shape of a row, if it has several axes."""

    @classmethod
    def along_first_axis(cls, shape: Sequence[int], number: int) -> "Parts":
        """Cuts along the first axis, and keeps the others."""
        return cls(shape[0], prod(shape[1:]), number, row_shape=tuple(shape[1:]))

    @classmethod
    def flat(cls, numel: int, number: int) -> "Parts":
        """Cuts a plain vector, which counts as a matrix with one column."""
        return cls(numel, 1, number)

    @classmethod
    def of(cls, shape: Sequence[int], number: int) -> "Parts":
        """Cuts between rows, which needs no copy, unless that would leave few and long ones."""
        rows, columns = as_matrix(shape)
        has_few_long_rows = rows < min(columns, SHORT_SIDE * number)
        return cls(rows, columns, number, by_columns=number > 1 and has_few_long_rows)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of a part."""
        if self.by_columns:
            return self.rows, ceil(self.columns / self.number)
        rows = ceil(self.rows / self.number)
        if self.row_shape:
            return rows, *self.row_shape
        return (rows,) if self.columns == 1 else (rows, self.columns)

    @property
    def numel(self) -> int:
        """The entries of a part."""
        return prod(self.shape)

    @property
    def padding(self) -> int:
        return self.number * self.numel - self.rows * self.columns

    @property
    def are_views(self) -> bool:
        """Whether :meth:`cut` needs no copy."""
        return not (self.by_columns or self.padding)

    def cut(self, x: Tensor, filling: float = 0.0) -> Tensor:
        """Cuts vectors ``[..., d]`` into ``[..., number, numel]``."""
        if self.by_columns:
            matrices = x.unflatten(-1, (self.rows, self.columns))
            cut_rows = Parts.flat(self.columns, self.number).cut(matrices, filling)  # [..., rows, number, a part's columns]
            return cut_rows.transpose(-3, -2).flatten(-2)
        padded = F.pad(x, (0, self.padding), value=filling) if self.padding else x  # without padding, pad() would copy
        return padded.view(*x.shape[:-1], self.number, self.numel)

    def alone(self, part: Tensor, index: int) -> Tensor:
        """Returns vectors ``[..., d]`` that have one ``part [..., numel]`` at ``index``, and zeros elsewhere."""
        return self.join(F.pad(part[..., None, :], (0, 0, index, self.number - index - 1)))

    def join(self, parts: Tensor) -> Tensor:
        """The reverse of :meth:`cut`."""
        if self.by_columns:
            cut_rows = parts.unflatten(-1, self.shape).transpose(-3, -2)  # [..., rows, number, a part's columns]
            matrices = cut_rows.flatten(-2)[..., : self.columns]  # without the padding
            return matrices.flatten(-2)
        return parts.flatten(-2)[..., : self.rows * self.columns]
