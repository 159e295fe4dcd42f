"""``row_column`` for stacks of tiles. With it, reducers and error feedback treat a stack as a parameter."""

from collections.abc import Sequence
from functools import cache
from typing import Literal

from disttrain.compression.base import Compressor
from disttrain.compression.row_column.compressor import RowColumn
from disttrain.compression.row_column.geometry import Geometry
from disttrain.worlds.parts import Parts


class RowColumnInTiles(RowColumn):
    """Takes a shape of three axes for tiles, and any other for small parameters, which are sent in 16 bits."""

    def for_shape(self, shape: Sequence[int]) -> Compressor:
        return _of_tiles(self.bits, shape[1], shape[2]) if len(shape) == 3 else self.with_columns(0)

    def parts(self, shape: Sequence[int], count: int) -> Parts:
        return Parts.along_first_axis(shape, count) if len(shape) == 3 else Parts.of(shape, count)


class _OfTiles(RowColumn):
    """The compressor for vectors of whole tiles."""

    height: int
    width: int

    def geometry(self, d: int) -> Geometry:
        return Geometry.of_tiles(d // (self.height * self.width), self.height, self.width, self.bits)


@cache
def _of_tiles(bits: Literal[1, 2, 3, 4], height: int, width: int) -> Compressor:
    return _OfTiles(bits=bits, height=height, width=width)
