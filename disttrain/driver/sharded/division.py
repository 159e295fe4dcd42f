"""Assigns each parameter to one process of a shard group, its *shard owner*, and lays out each process's vector.

FSDP cuts every matrix into rows, while compression and the isotropic outer step need whole matrices. So each process owns some
whole parameters of every fragment, with about as many entries as FSDP gives it. A parameter that spans several fragments may have
another shard owner in each.

This file only computes offsets, for `part.py` and `state.py`.
"""

from collections.abc import Sequence
from math import prod
from typing import NamedTuple

from disttrain.core.parameters import Fragment, Layout, ParameterSlice
from disttrain.optim.matrices import assign_owners
from disttrain.worlds.model_part import FILLER


class OwnedSlice(NamedTuple):
    """The rows of one parameter in one fragment, and their slices of the vectors of model, fragment and shard owner."""

    fragment: int  # its number
    shard_owner: int  # a rank in the shard group
    rows: tuple[int, int]  # start and stop along the parameter's first axis
    in_model: ParameterSlice
    in_fragment: ParameterSlice
    at_owner: ParameterSlice


class Division:
    """Divides a model among ``size`` processes. In their vectors, each slice begins at a multiple of ``alignment`` entries.

    Attributes:
        layout: the layout of the undivided model.
        whole: the fragments of the undivided model.
        slices: the slices of all processes, fragment by fragment in the model's order.
        kept: ``kept[rank][i]`` is a process's part of ``whole[i]``. Its parts lie one after the other in its vector.
    """

    def __init__(self, layout: Layout, whole: Sequence[Fragment], size: int, alignment: int) -> None:
        self.layout = layout
        self.whole = whole
        self.slices: list[OwnedSlice] = []
        self.kept: list[list[Fragment]] = [[] for _ in range(size)]
        self._alignment = alignment
        self._offsets = {param.name: param.offset for param in layout.params}
        loads = [0.0] * size  # each process's entries so far; assign_owners() prefers the least loaded, and updates this
        for fragment in whole:
            shard_owners = assign_owners({param: param.numel for param in fragment.params}, size, loads)
            for rank in range(size):
                self._add(fragment, rank, [param for param in fragment.params if shard_owners[param] == rank])
        self.slices.sort(key=lambda owned_slice: (owned_slice.fragment, owned_slice.in_model.offset))

    def _add(self, fragment: Fragment, rank: int, params: Sequence[ParameterSlice]) -> None:
        """Appends these ``params`` of a fragment to the vector of process ``rank``."""
        in_fragment = {param.name: param for param in fragment.layout.params}
        start = self.entries_at(rank)
        stop = start
        laid_out = []
        # A process that owns nothing of the fragment gets a dummy parameter, so that all processes run the same code.
        to_lay_out = params or [ParameterSlice(FILLER, (1,), 0)]
        for param in to_lay_out:
            laid_out.append(ParameterSlice(param.name, param.shape, stop))
            padding = -param.numel % self._alignment
            stop += param.numel + padding
        for param, at_owner in zip(params, laid_out, strict=False):  # a dummy is only in `laid_out`, and gets no slice
            row_length = max(1, prod(param.shape[1:]))
            first_row = (param.offset - self._offsets[param.name]) // row_length
            rows = (first_row, first_row + param.shape[0])
            self.slices.append(OwnedSlice(fragment.number, rank, rows, param, in_fragment[param.name], at_owner))
        self.kept[rank].append(Fragment(fragment.number, tuple(laid_out), (slice(start, stop),), fragment.lead))

    def layout_at(self, rank: int) -> Layout:
        return Layout(tuple(param for fragment in self.kept[rank] for param in fragment.params), self.entries_at(rank))

    def entries_at(self, rank: int) -> int:
        """Returns the length of a process's vector, with its padding."""
        return self.kept[rank][-1].ranges[0].stop if self.kept[rank] else 0

    def slices_of(self, fragment: int | None = None, shard_owner: int | None = None) -> list[OwnedSlice]:
        """Returns the slices of a fragment and a shard owner. None stands for all."""
        return [
            owned_slice
            for owned_slice in self.slices
            if fragment in (None, owned_slice.fragment) and shard_owner in (None, owned_slice.shard_owner)
        ]
