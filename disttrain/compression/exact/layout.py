"""The layout of a message, which turns a vector ``old`` into a vector ``new``, bit for bit.

Both are cut into blocks of ``BLOCK`` *entries*: integers with the bits of a weight. A message has words of 32 bits:

- a checksum of ``new``, which shows a damaged message, and also a receiver whose ``old`` was not the sender's;
- for each block, the number of words in it and in all blocks before it;
- the blocks. One that has not changed is empty.

An entry's *symbol* is 0, 1, 2, 3, 4, … for a difference of 0, −1, 1, −2, 2, …, which wraps around. So NaN, infinities and a
change of sign are no special cases. A block is a stream of bits, lowest first, with these *fields*:

1. The header has a *depth* and a *pivot*.
2. Flags say which groups of 4 ** depth entries have a change. Each flagged group gets flags for its quarters, down to entries.
3. For each changed entry, symbol − 1 has an exponential Golomb code. Its *order* is pivot − exponent, because a step of a given
   length is twice as many units where the old weight is half as large. First come the *lengths*: how many bits a number has above
   its order. They go through ``LENGTH_LEVELS``, in which the largest value of a level sends an entry on to the next.
4. Last come the numbers' bits, without a leading 1 that the length implies.

A block that would not get shorter has the depth ``PLAIN``, and then only its symbols.

Each field has all entries side by side, and their widths follow from earlier fields. So a GPU places them by a cumulative sum.
"""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from disttrain.compression.base import ceil_div

BLOCK = 4096
DEEPEST = 3
PLAIN = DEEPEST + 1
DEPTH_BITS = 3
PIVOT_BITS = 9
LENGTH_LEVELS = (1, 2, 5)
LEAST_TELLING_SYMBOL = 3
"""A change by one unit says little about the step's length, because a shorter step may round to it. So the pivot ignores it."""
MIXERS = (0x9E3779B1, 0x85EBCA6B)
"""Odd constants, from which each place in a block gets its factor in the checksum."""


class EntryFormat(NamedTuple):
    """The ``bits`` of an entry. Its exponent is ``(entry >> exponent_shift) & exponent_mask``."""

    bits: int
    exponent_shift: int = 0
    exponent_mask: int = 0


_FLOATS = {
    torch.bfloat16: EntryFormat(16, 7, 0xFF),
    torch.float16: EntryFormat(16, 10, 0x1F),
    torch.float32: EntryFormat(32, 23, 0xFF),
}
INTEGERS = {8: torch.int8, 16: torch.int16, 32: torch.int32}


def format_of(dtype: torch.dtype) -> EntryFormat:
    """Other dtypes count as integers, and a wider one than 32 bits as several."""
    return _FLOATS.get(dtype) or EntryFormat(min(32, 8 * dtype.itemsize))


def num_blocks(entries: int) -> int:
    return ceil_div(entries, BLOCK)


def blank_message(table: Tensor, size: int) -> Tensor:
    """Returns what a back end's ``encode_`` takes."""
    return pad(table, (1, size - 1 - len(table)))
