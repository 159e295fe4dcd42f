"""Divides a model into fragments, whose rounds close at different steps, so that their exchanges take turns on the link.

``thin_link`` uses :func:`equal_fragments`, and the other methods :func:`fragments_of`. Fragment i of n closes its rounds
i · period // n steps earlier than fragment 0: that is its ``lead``, the last argument of ``Fragment``.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from math import prod

from disttrain.core.parameters import Fragment as Fragment, Layout, ParameterSlice

LEEWAY = 1 / 16
"""The share of a fragment's size by which a cut moves to keep a parameter whole."""


def layers_of(layout: Layout) -> dict[str, list[ParameterSlice]]:
    """Groups parameters into layers by the part of their names up to the first number (``blocks.3``), or up to the first dot."""
    layers: dict[str, list[ParameterSlice]] = {}
    for param in layout.params:
        numbered = re.match(r"(?:.*?\.)??\d+(?=\.|$)", param.name)
        layer_name = numbered[0] if numbered else param.name.split(".")[0]
        layers.setdefault(layer_name, []).append(param)
    return layers


def fragments_of(layout: Layout, number: int, period: int) -> list[Fragment]:
    """Divides the layers into ``number`` fragments, and spreads the fragments' exchanges evenly over a round.

    Layers are dealt out in turn, so that every fragment has layers of all depths ("strided", arXiv 2501.18512).
    """
    if number == 1:
        return [Fragment(0, layout.params, (slice(0, layout.d),), 0)]
    named = layers_of(layout)
    if number > len(named):
        raise ValueError(f"strategy.fragments={number} exceeds the model's {len(named)} layers ({', '.join(named)})")
    # A parameter's range includes the padding after it, so that the ranges of neighbours join.
    ends = dict(zip(layout.params, [param.offset for param in layout.params[1:]] + [layout.d], strict=True))
    layers = list(named.values())
    fragments = []
    for index in range(number):
        params = tuple(param for layer in layers[index::number] for param in layer)
        ranges = _joined([slice(param.offset, ends[param]) for param in params])
        fragments.append(Fragment(index, params, ranges, index * period // number))
    return fragments


def equal_fragments(layout: Layout, number: int, period: int) -> list[Fragment]:
    """Cuts the vector into at most ``number`` contiguous fragments of about equal size, and spreads them over a round.

    A cut lies between two parameters if such a border is near, and otherwise between two rows of one, as in a large embedding.
    """
    cuts = {_cut_near(layout, index * layout.d // number, LEEWAY * layout.d / number) for index in range(1, number)}
    ranges = [slice(start, stop) for start, stop in pairwise(sorted({0, *cuts, layout.d}))]
    if len(ranges) < 2:
        return fragments_of(layout, 1, period)
    return [
        Fragment(index, tuple(_units_in(layout, entries)), (entries,), index * period // len(ranges))
        for index, entries in enumerate(ranges)
    ]


def _cut_near(layout: Layout, offset: int, leeway: float) -> int:
    """Returns the nearest border between parameters if it is within ``leeway`` of ``offset``, and else one between rows."""
    params = [param for param in layout.params if param.numel]
    nearest_border = min([*(param.offset for param in params), layout.d], key=lambda border: abs(border - offset))
    param = next((param for param in params if param.offset <= offset < param.offset + param.numel), None)
    if param is None or abs(nearest_border - offset) <= leeway:
        return nearest_border
    row_length = prod(param.shape[1:])
    cut_in_param = round((offset - param.offset) / row_length) * row_length
    return param.offset + cut_in_param if cut_in_param < param.numel else nearest_border


def _units_in(layout: Layout, entries: slice) -> Iterator[ParameterSlice]:
    """Yields the parameters in a range of the vector. One that is cut keeps only its rows inside the range."""
    for param in layout.params:
        start = max(param.offset, entries.start)
        stop = min(param.offset + param.numel, entries.stop)
        if start < stop:
            yield param if stop - start == param.numel else ParameterSlice(param.name, _shape_of(stop - start, param), start)


def _shape_of(numel: int, param: ParameterSlice) -> tuple[int, ...]:
    return numel // prod(param.shape[1:]), *param.shape[1:]


def _joined(ranges: Sequence[slice]) -> tuple[slice, ...]:
    """Sorts the ranges, and merges those that touch."""
    joined: list[slice] = []
    for entries in sorted(ranges, key=lambda entries: entries.start):
        if joined and joined[-1].stop == entries.start:
            joined[-1] = slice(joined[-1].start, entries.stop)
        else:
            joined.append(entries)
    return tuple(joined)
