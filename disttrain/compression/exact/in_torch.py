"""The code of `layout.py` in plain torch, on any device. No shape depends on the values, so the host never waits for a GPU.

Numbers are unsigned, and held in int64. The two other back ends have the same three public functions.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from disttrain.compression.exact import layout
from disttrain.compression.exact.layout import BLOCK, DEEPEST, DEPTH_BITS, LENGTH_LEVELS, PIVOT_BITS, PLAIN, EntryFormat

BLOCKS_AT_ONCE = 256
"""So many blocks need about 200 MB of temporary memory."""
BLOCKS_AT_ONCE_ON_A_GPU = 1024
"""With fewer, launching the kernels would take longer than running them."""
WORD = 2**32 - 1


class _Field(NamedTuple):
    """The ``widths [blocks, k]`` in bits of some ``values``. Bits of a value above its width do not count."""

    widths: Tensor
    values: Tensor


def measure(old: Tensor, new: Tensor, form: EntryFormat) -> Tensor:
    """Returns the number of words in each block, for vectors of entries."""
    sizes = [_num_words(_fields(old[part], new[part], form)) for _, part in _parts(old)]
    return torch.cat(sizes).int()


def encode_(message: Tensor, old: Tensor, new: Tensor, form: EntryFormat) -> None:
    """Writes the checksum and the blocks into a ``message`` that has its table, and zeros elsewhere."""
    for blocks, part in _parts(old):
        stream = _Stream(message, blocks, layout.num_blocks(len(old)))
        for field in _fields(old[part], new[part], form):
            stream.write(field)
        message[0] += _checksum(_in_blocks(new[part], form), blocks)


def decode_(rows: Tensor, messages: Tensor, sizes: Sequence[int], form: EntryFormat) -> Tensor:
    """Applies a message of each size to each of the ``rows [H, n]``. Returns by how much each checksum is off."""
    errors = messages.new_zeros(len(rows))
    for row, error, size, end in zip(rows, errors, sizes, accumulate(sizes), strict=True):
        if not size:
            continue
        message = messages[end - size : end]
        error -= message[0]
        for blocks, part in _parts(row):
            old = _in_blocks(row[part], form)
            symbols = _read_symbols(_Stream(message, blocks, layout.num_blocks(len(row))), old, form)
            row[part] = (old + ((symbols >> 1) ^ -(symbols & 1))).flatten()[: len(row[part])]  # which wraps around
            error += _checksum(_in_blocks(row[part], form), blocks)
    return errors


# --- a block's fields ----------------------------------------------------------------------------------------------------------


def _fields(old: Tensor, new: Tensor, form: EntryFormat) -> list[_Field]:
    entries = _in_blocks(old, form)
    differences = _in_blocks(new - old, form)
    symbols = ((differences << 1) ^ -(differences >> (form.bits - 1))) & _ones(form.bits)
    header, *coded = _coded_fields(symbols, _exponents(entries, form), form)
    plain = _Field(form.bits * (_in_blocks(torch.ones_like(old), form)), symbols)
    has_changed = symbols.any(1, keepdim=True)
    is_plain = (_num_words([header, plain]) <= _num_words([header, *coded]))[:, None]
    return [
        _Field(header.widths * has_changed, header.values.masked_fill(is_plain, PLAIN)),
        *(_Field(each.widths * (has_changed & ~is_plain), each.values) for each in coded),
        _Field(plain.widths * (has_changed & is_plain), symbols),
    ]


def _coded_fields(symbols: Tensor, exponents: Tensor, form: EntryFormat) -> Iterator[_Field]:
    flags = [symbols > 0]
    for _ in range(DEEPEST):
        flags.append(flags[-1].unflatten(1, (-1, 4)).any(2))
    depth = _best_depth(flags)
    numbers = (symbols - 1).clamp(min=0)
    pivot = _pivot(symbols, exponents)
    yield _Field(torch.full_like(depth, DEPTH_BITS + PIVOT_BITS), depth | (pivot << DEPTH_BITS))

    for level in reversed(range(DEEPEST + 1)):
        yield _Field(_flag_widths(level, depth, flags[level + 1] if level < DEEPEST else None), flags[level].long())

    orders = _orders(pivot, exponents, form)
    lengths = _bit_length(numbers >> orders)
    rest, goes_on = lengths, flags[0]
    for width in LENGTH_LEVELS:
        yield _Field(width * goes_on, rest.clamp(max=_ones(width)))
        goes_on = goes_on & (rest >= _ones(width))
        rest = rest - _ones(width)
    yield _Field(_number_widths(orders, lengths, form) * flags[0], numbers)


def _read_symbols(stream: "_Stream", old: Tensor, form: EntryFormat) -> Tensor:
    header = stream.read(torch.full_like(old[:, :1], DEPTH_BITS + PIVOT_BITS))
    depth, pivot = header & _ones(DEPTH_BITS), header >> DEPTH_BITS
    flags = None
    for level in reversed(range(DEEPEST + 1)):
        flags = stream.read(_flag_widths(level, depth, flags)) > 0
    assert flags is not None

    lengths, goes_on = torch.zeros_like(old), flags
    for width in LENGTH_LEVELS:
        values = stream.read(width * goes_on)
        lengths += values
        goes_on = values == _ones(width)
    widths = _number_widths(_orders(pivot, _exponents(old, form), form), lengths, form)
    values = stream.read(torch.where(depth == PLAIN, form.bits, widths * flags))
    return torch.where(flags, values + ((lengths > 0).long() << widths) + 1, values)


def _best_depth(flags: Sequence[Tensor]) -> Tensor:
    """Returns the least depth of those that need the fewest flags."""
    below = accumulate((4 * each.sum(1) for each in flags[1:]), initial=flags[0].new_zeros(len(flags[0]), dtype=torch.int64))
    costs = torch.stack([each.shape[1] + bits for each, bits in zip(flags, below, strict=True)], 1)
    return costs.argmin(1, keepdim=True)


def _flag_widths(level: int, depth: Tensor, above: Tensor | None) -> Tensor:
    """Returns 1 for each group of 4 ** ``level`` entries that has a flag. ``above`` has the next level's flags."""
    is_the_top = (depth == level).expand(-1, BLOCK // 4**level)
    if above is None:
        return is_the_top.long()
    return (is_the_top | ((depth > level) & above.repeat_interleave(4, 1))).long()


def _pivot(symbols: Tensor, exponents: Tensor) -> Tensor:
    """Returns the mean binary logarithm of the steps' lengths, rounded."""
    tells = symbols >= layout.LEAST_TELLING_SYMBOL
    total = ((_bit_length(symbols - 1) - 1 + exponents) * tells).sum(1, keepdim=True)
    count = tells.sum(1, keepdim=True)
    return (total + count // 2) // count.clamp(min=1)


def _exponents(entries: Tensor, form: EntryFormat) -> Tensor:
    return (entries >> form.exponent_shift) & form.exponent_mask


def _orders(pivot: Tensor, exponents: Tensor, form: EntryFormat) -> Tensor:
    return (pivot - exponents).clamp(1, form.bits - 1)  # the lowest bit is the sign


def _number_widths(orders: Tensor, lengths: Tensor, form: EntryFormat) -> Tensor:
    return (orders + (lengths - 1).clamp(min=0)).clamp(max=form.bits - 1)  # only a damaged message has more


def _checksum(entries: Tensor, blocks: range) -> Tensor:
    first, second = layout.MIXERS
    factors = (torch.arange(1, BLOCK + 1, device=entries.device) * first) & WORD
    factors = ((factors ^ (factors >> 15)) * second) | 1
    sums = ((entries ^ (entries >> 16)) * factors).sum(1)  # only the lowest 32 bits count
    return (sums * (2 * torch.arange(blocks.start, blocks.stop, device=entries.device) + 1)).sum().int()


# --- bits ----------------------------------------------------------------------------------------------------------------------


class _Stream:
    """A place in each of some ``blocks`` of a message. Beyond a block's end, it reads zeros and writes nothing."""

    def __init__(self, message: Tensor, blocks: range, num_blocks: int) -> None:
        self._message = message
        ends = pad(message[1 : 1 + num_blocks], (1, 0))[blocks.start : blocks.stop + 1, None].long()
        bounds = (ends.clamp(min=0) + 1 + num_blocks).clamp(max=len(message))
        self._places = 32 * bounds[:-1]
        self._ends = bounds[1:]

    def _advance(self, widths: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the word in which each value begins, and the bit there."""
        ends = self._places + widths.cumsum(1)
        self._places = ends[:, -1:]
        starts = ends - widths
        return starts >> 5, starts & 31

    def read(self, widths: Tensor) -> Tensor:
        words, shifts = self._advance(widths)
        low, high = (self._message[each * (each < self._ends)].long() * (each < self._ends) for each in (words, words + 1))
        return (((low & WORD) | (high << 32)) >> shifts) & ((1 << widths) - 1)

    def write(self, field: _Field) -> None:
        words, shifts = self._advance(field.widths)
        shifted = (field.values & ((1 << field.widths) - 1)) << shifts
        for indices, bits in ((words, shifted), (words + 1, shifted >> 32)):
            is_inside = indices < self._ends
            self._message.index_add_(0, (indices * is_inside).flatten(), (bits * is_inside).int().flatten())


def _parts(vector: Tensor) -> Iterator[tuple[range, slice]]:
    """Yields some blocks at a time, and their entries."""
    at_once = BLOCKS_AT_ONCE_ON_A_GPU if vector.is_cuda else BLOCKS_AT_ONCE
    count = layout.num_blocks(len(vector))
    for first in range(0, count, at_once):
        blocks = range(first, min(first + at_once, count))
        yield blocks, slice(BLOCK * blocks.start, BLOCK * blocks.stop)


def _in_blocks(entries: Tensor, form: EntryFormat) -> Tensor:
    return pad(entries.long() & _ones(form.bits), (0, -len(entries) % BLOCK)).view(-1, BLOCK)


def _num_words(fields: Sequence[_Field]) -> Tensor:
    return (torch.stack([each.widths.sum(1) for each in fields]).sum(0) + 31) // 32


def _bit_length(numbers: Tensor) -> Tensor:
    return torch.frexp(numbers.double()).exponent.long()


def _ones(bits: int) -> int:
    return (1 << bits) - 1
