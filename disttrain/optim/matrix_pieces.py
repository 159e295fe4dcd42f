"""Says which entries of a model's matrices a process steps, in any layout, and joins those of a host into blocks of rows.

Under DDP, FSDP2 and ZeRO alike, a process steps one flat range of each matrix, its *piece*. The rows that a host's pieces touch
are that host's *block*. Under ZeRO a piece may begin inside a row, whose other entries then count as zeros.
"""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import accumulate, pairwise
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.optim.base import Role
from disttrain.optim.matrices import MatrixOptimizerConfig, rows_of_parts
from disttrain.worlds.shards import division_of


class MatrixPiece(NamedTuple):
    """The ``length`` entries of a flattened matrix from ``start`` on. They lie in the optimizer's ``tensor`` from ``offset``."""

    tensor: Tensor
    offset: int
    start: int
    length: int
    is_in_each: bool = False
    """Whether it has these entries of each matrix of a stack, one after another."""

    def of(self, like_the_tensor: Tensor) -> Tensor:
        """Returns these entries of the tensor, its gradient or its state. They are a view if that is contiguous."""
        return shard_of(like_the_tensor).reshape(-1)[self.offset : self.offset + self.length]

    def within(self, first: int, last: int) -> "MatrixPiece":
        """Returns the piece of the matrix that has only the entries from ``first`` until before ``last``."""
        start, stop = (min(max(each, first), last) for each in (self.start, self.start + self.length))
        return MatrixPiece(self.tensor, max(0, self.offset + start - self.start), start - first, stop - start)


class SteppedMatrix(NamedTuple):
    columns: int
    piece: MatrixPiece


def pieces_of(name: str, parameter: Tensor, role: Role = "matrix") -> list[MatrixPiece]:
    """Returns the piece of each process among which FSDP2 has sharded a parameter's rows, or else the whole as one piece."""
    by_roles = f"a pattern in optimizer.roles, as in optimizer.roles='{{\"{name}\": bias}}'"
    cure = f"leave it to AdamW by {'optimizer.experts=false' if role == 'other' else by_roles}"
    try:
        division = division_of(parameter)
    except ValueError:
        raise UserError(f"{name} is divided by tensor or expert parallelism: train without that, or {cure}") from None
    axis = 0 if division is None else division[1].axis
    is_in_each = role == "other" and 0 < axis == parameter.ndim - 2  # as torchtitan shards its stacked projections
    if axis and not is_in_each:
        raise UserError(f"{name} is sharded by columns, as by tensor parallelism: shard it by rows, or {cure}")
    if parameter.is_complex() or not shard_of(parameter).is_contiguous():
        raise UserError(f"{name} is complex, or not contiguous: {cure}")
    rows = [len(parameter)] if division is None else division[1].sizes
    bounds = accumulate((each * prod(parameter.shape[axis + 1 :]) for each in rows), initial=0)
    return [MatrixPiece(parameter, 0, start, stop - start, is_in_each) for start, stop in pairwise(bounds)]


def matrices_in(
    name: str, shape: Sequence[int], role: Role, piece: MatrixPiece, config: MatrixOptimizerConfig
) -> Iterator[SteppedMatrix]:
    """Yields the matrices of a parameter: itself, the parts that ``split`` names, or its stacked experts."""
    if piece.is_in_each:
        for number in range(prod(shape[:-2])):
            yield SteppedMatrix(shape[-1], MatrixPiece(piece.tensor, number * piece.length, piece.start, piece.length))
        return
    if role == "other":
        columns, heights = shape[-1], [shape[-2]] * prod(shape[:-2])
    else:
        parts = next((parts for pattern, parts in config.split.items() if fnmatchcase(name, pattern)), 1)
        columns, heights = prod(shape[1:]), list(rows_of_parts(name, shape[0], parts))
    for first, last in pairwise(accumulate(heights, initial=0)):
        yield SteppedMatrix(columns, piece.within(first * columns, last * columns))


class HostBlock:
    """The block of a matrix with ``columns``. ``ranges`` has the start and the length of each process's piece."""

    def __init__(self, columns: int, ranges: Sequence[Sequence[int]]) -> None:
        self.lengths = tuple(length for _, length in ranges)
        self._offsets = [0] * len(ranges)  # of each piece in the flattened block
        rows = 0
        next_row = 0  # the matrix's row after the last one that the block has so far
        for start, length, process in sorted(
            (start, length, process) for process, (start, length) in enumerate(ranges) if length
        ):
            skipped = max(next_row, start // columns) - rows  # the matrix's earlier rows that the block lacks
            self._offsets[process] = start - skipped * columns
            next_row = -(-(start + length) // columns)
            rows = next_row - skipped
        self.shape = (rows, columns)
        in_a_row = zip(self._offsets, accumulate(self.lengths, initial=0), self.lengths, strict=False)
        is_in_order = all(offset == before for offset, before, length in in_a_row if length)
        self._is_filled = is_in_order and sum(self.lengths) == rows * columns

    def filled(self, pieces: Tensor) -> Tensor:
        """Returns blocks ``[k, m, n]``, given the processes' pieces one after another, ``[k, entries]``."""
        if self._is_filled:
            return pieces.view(-1, *self.shape)
        block = pieces.new_zeros(len(pieces), prod(self.shape))
        for offset, piece in zip(self._offsets, pieces.split(self.lengths, dim=1), strict=True):
            block[:, offset : offset + piece.shape[1]] = piece
        return block.view(-1, *self.shape)

    def pieces_of(self, block: Tensor) -> Tensor:
        """The reverse of :meth:`filled`, for one block."""
        flat = block.reshape(-1)
        if self._is_filled:
            return flat
        return torch.cat([flat[offset : offset + length] for offset, length in zip(self._offsets, self.lengths, strict=True)])
