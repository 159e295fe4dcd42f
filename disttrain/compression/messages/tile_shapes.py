"""Chooses the shape of a message's tiles, and the order of their rows.

A matrix is read in chunks of as many consecutive entries as a tile is wide. Chunks that lie below each other form a *strip*, and
a strip is cut into tiles. What is left at the strips' ends is joined to further tiles, so nothing but a message's end is padded.
Where a chunk spans several rows of the matrix, or a tile several strips, these have to share their scales.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import product
from math import gcd, log2, sqrt
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from disttrain.compression.row_column.geometry import TILE_HEIGHTS, TILE_WIDTHS

BITS_FOR_SHARED_ROWS = 4.0
BITS_FOR_SHARED_SHORT_ROWS = 0.4
BITS_FOR_SHARED_COLUMNS = 0.6
"""How many bits of each entry it is worth that half as many rows, or columns, share a scale. Rows may differ a thousandfold, as
those of rare and frequent tokens do. Short rows, as in an adapter, share their scales in every tile."""
BITS_OF_A_ROW = 22
BITS_OF_A_COLUMN = 8
"""The cost of their scales. A row's has 16 bits, and the rest stands for the time and the table's entry that each row needs."""
BITS_OF_PADDING = 4
"""The cost of an entry of padding. It is the same for all widths of bits, so that the layout of saved states is too."""
Indices = NDArray[np.int32]


class MatrixSize(NamedTuple):
    """A parameter, or some of its rows."""

    entries: int
    columns: int


class TileShape(NamedTuple):
    height: int
    width: int

    @property
    def entries(self) -> int:
        return self.height * self.width

    def strips_of(self, matrix: MatrixSize) -> tuple[int, int]:
        """Returns the number of a matrix's strips, and the chunks in each."""
        num_strips = matrix.columns // gcd(matrix.columns, self.width)
        return num_strips, matrix.entries // self.width // num_strips

    def order_of(self, matrix: MatrixSize) -> tuple[Indices, Indices]:
        """Returns the indices of a matrix's chunks: those that fill whole tiles, one tile after another, and all others."""
        num_strips, length = self.strips_of(matrix)
        num_row_blocks = length // self.height
        chunks = np.arange(matrix.entries // self.width, dtype=np.int32)
        grid = chunks[: length * num_strips].reshape(length, num_strips)
        row_blocks = grid[: num_row_blocks * self.height].reshape(num_row_blocks, self.height, num_strips)
        ends = grid[num_row_blocks * self.height :]
        return row_blocks.transpose(0, 2, 1).ravel(), np.concatenate([ends.T.ravel(), chunks[grid.size :]])

    def count_for(self, matrices: Sequence[MatrixSize], multiple: int) -> int:
        """Returns how many tiles the chunks of some matrices need, rounded up to a ``multiple``."""
        chunks = sum(matrix.entries // self.width for matrix in matrices)
        return -(-chunks // (self.height * multiple)) * multiple


def tile_shape_for(matrices: Sequence[MatrixSize], num_slices: int) -> TileShape:
    """Weighs the bits of scales and padding against shared scales. All slices must get equally many tiles."""
    entries = sum(matrix.entries for matrix in matrices)
    # A small matrix matters more than its share of the entries, so it counts with the root of their number.
    weights = {matrix: count * sqrt(matrix.entries) for matrix, count in Counter(matrices).items()}

    def cost(tile: TileShape) -> int:
        scale_bits = BITS_OF_A_ROW / tile.width + BITS_OF_A_COLUMN / tile.height
        tile_bits = tile.count_for(matrices, num_slices) * tile.entries * (BITS_OF_PADDING + scale_bits)
        rest_bits = 16 * sum(matrix.entries % tile.width for matrix in matrices)
        sharing = sum(weight * _cost_of_sharing(matrix, tile) for matrix, weight in weights.items()) / sum(weights.values())
        return round(1e4 * ((tile_bits + rest_bits) / entries + sharing))  # hosts' logarithms may differ in their last bit

    return min((TileShape(*sides) for sides in product(TILE_HEIGHTS, TILE_WIDTHS)), key=cost)


def _cost_of_sharing(matrix: MatrixSize, tile: TileShape) -> float:
    rows_in_a_chunk = _overlaps(tile.width, matrix.columns)
    length = max(1, tile.strips_of(matrix)[1])
    rest = length % tile.height
    of_columns = rest / length * log2(_overlaps(tile.height, rest)) if rest else 0.0
    row_bits = BITS_FOR_SHARED_ROWS if matrix.columns >= min(TILE_WIDTHS) else BITS_FOR_SHARED_SHORT_ROWS
    return row_bits * log2(rows_in_a_chunk) + BITS_FOR_SHARED_COLUMNS * of_columns


def _overlaps(window: int, run: int) -> float:
    """Returns how many runs a window overlaps on average, if both follow each other without gaps."""
    return (window + run - gcd(window, run)) / run
