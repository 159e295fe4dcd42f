"""The layout of a ``row_column`` payload.

A vector is read as rows of equal length, and the rows as *row blocks* of equal height. Zeros fill the last row block. Each row
block has column scales of its own, so it is encoded within the cache, and stacked experts hardly share scales.

After the status byte, each row block has a bfloat16 for each row, a byte for each column, and then the packed integers of each
row. With three bits, a row has the two lower bits of all its integers, and then their highest.
"""

from functools import cache
from typing import NamedTuple

from disttrain.compression.base import STATUS_BYTES, ceil_div
from disttrain.worlds.parts import as_matrix

ROW_BLOCK_HEIGHT = 128
"""The least height of a row block, unless the matrix has fewer rows. None is twice as high."""
FEWEST_ROWS = 4
"""With fewer rows, the columns' scales would cost over 2 bits for each entry."""
SHORTEST_ROW = 32
"""With shorter rows, the rows' scales would cost over 0.5 bits for each entry."""
LONG_VECTOR = 2**16
"""A vector of this many entries is no bias or norm, and is encoded like a matrix."""
ROW_OF_A_VECTOR = 256
"""The length of the rows in which such a vector is read."""
TILE_HEIGHTS = (8, 16, 32, 64, 128)
TILE_WIDTHS = (32, 64, 128, 256)
"""The usual sides of a tile of `compression/messages/`, which is encoded as one row block. Kernels also take any other height."""
TILES_STATUS_BYTES = 16
"""With so many status bytes, a payload of usual tiles is a multiple of the 16 bytes that nccl copies at a time."""


@cache
def columns_for(shape: tuple[int, ...]) -> int:
    """Returns the length of the rows in which a parameter is encoded; 0 if it is too small or too thin to have scales.

    Very short rows, as in one of LoRA's two matrices, are joined with their neighbours.
    """
    rows, columns = as_matrix(shape)
    if columns <= 1:
        return ROW_OF_A_VECTOR if rows * columns >= LONG_VECTOR else 0
    if rows < FEWEST_ROWS:
        return 0
    max_joined = min(rows // FEWEST_ROWS, SHORTEST_ROW)
    for joined in range(1, max_joined + 1):
        if rows % joined == 0 and joined * columns >= SHORTEST_ROW:
            return joined * columns
    return columns


class Geometry(NamedTuple):
    """A vector as ``[row_blocks, height, columns]``, with so many ``bits`` for each entry."""

    bits: int
    row_blocks: int
    height: int
    columns: int
    status_bytes: int = STATUS_BYTES
    """Only the first is read. Further ones keep the row blocks at aligned addresses."""

    @classmethod
    def of(cls, d: int, columns: int, bits: int) -> "Geometry":
        """Divides ``d`` entries, in rows of ``columns``, into as many equal row blocks as :data:`ROW_BLOCK_HEIGHT` allows."""
        columns = max(1, min(columns, d))
        rows = max(1, ceil_div(d, columns))
        height = ceil_div(rows, max(1, rows // ROW_BLOCK_HEIGHT))
        return cls(bits, ceil_div(rows, height), height, columns)

    @classmethod
    def of_tiles(cls, count: int, height: int, width: int, bits: int) -> "Geometry":
        return cls(bits, count, height, width, TILES_STATUS_BYTES)

    @property
    def has_tiles(self) -> bool:
        """Whether the row blocks are tiles. A vector then fills all of them."""
        return self.status_bytes == TILES_STATUS_BYTES

    @property
    def row_block_entries(self) -> int:
        return self.height * self.columns

    @property
    def row_block_bytes(self) -> int:
        scale_bytes = 2 * self.height + self.columns
        return scale_bytes + self.height * self.bits * ceil_div(self.columns, 8)

    @property
    def payload_bytes(self) -> int:
        return self.status_bytes + self.row_blocks * self.row_block_bytes
