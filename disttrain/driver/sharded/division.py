"""Assigns each parameter to one process of a sharded site, its *shard owner*, and lays out each process's vector.

FSDP cuts every matrix into rows, while compression and the isotropic outer step need whole matrices. So each process owns some
whole parameters of every fragment, with about as many entries as FSDP gives it. A parameter that spans several fragments may have
another shard owner in each.
"""

from collections.abc import Sequence
from math import prod
from typing import NamedTuple

from disttrain.core.parameters import Fragment, Layout, Unit
from disttrain.optim.matrices import assign_owners
from disttrain.worlds.model_part import FILLER


class Piece(NamedTuple):
    """The rows of one parameter in one fragment, and their places in the vectors of model, fragment and shard owner."""

    fragment: int
    shard_owner: int
    rows: tuple[int, int]
    in_model: Unit
    in_fragment: Unit
    at_owner: Unit


class Division:
    """Divides the ``whole`` fragments of a model among ``size`` processes.

    Attributes:
        kept: for each process, its part of every fragment. The parts lie one after the other in its vector.
    """

    def __init__(self, layout: Layout, whole: Sequence[Fragment], size: int, alignment: int) -> None:
        self.layout, self.whole = layout, whole
        self.pieces: list[Piece] = []
        self.kept: list[list[Fragment]] = [[] for _ in range(size)]
        self._alignment = alignment
        self._offsets = {unit.name: unit.offset for unit in layout.units}
        loads = [0.0] * size
        for fragment in whole:
            shard_owners = assign_owners({unit: unit.numel for unit in fragment.units}, size, loads)
            for rank in range(size):
                self._add(fragment, rank, [unit for unit in fragment.units if shard_owners[unit] == rank])
        self.pieces.sort(key=lambda piece: (piece.fragment, piece.in_model.offset))

    def _add(self, fragment: Fragment, rank: int, units: Sequence[Unit]) -> None:
        inside = {unit.name: unit for unit in fragment.layout.units}
        start = stop = self.entries_at(rank)
        placed = []
        for unit in units or [Unit(FILLER, (1,), 0)]:
            placed.append(Unit(unit.name, unit.shape, stop))
            stop += -(-unit.numel // self._alignment) * self._alignment
        for unit, kept in zip(units, placed, strict=False):
            first = (unit.offset - self._offsets[unit.name]) // max(1, prod(unit.shape[1:]))
            self.pieces.append(Piece(fragment.number, rank, (first, first + unit.shape[0]), unit, inside[unit.name], kept))
        self.kept[rank].append(Fragment(fragment.number, tuple(placed), (slice(start, stop),), fragment.lead))

    def layout_at(self, rank: int) -> Layout:
        return Layout(tuple(unit for fragment in self.kept[rank] for unit in fragment.units), self.entries_at(rank))

    def entries_at(self, rank: int) -> int:
        return self.kept[rank][-1].ranges[0].stop if self.kept[rank] else 0

    def pieces_of(self, fragment: int | None = None, shard_owner: int | None = None) -> list[Piece]:
        return [each for each in self.pieces if fragment in (None, each.fragment) and shard_owner in (None, each.shard_owner)]
