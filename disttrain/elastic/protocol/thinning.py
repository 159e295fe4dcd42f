"""Says which old records a hub keeps: a sample of a fixed size, from which ``disttrain status`` draws the run's curves.

The past is cut into blocks, and one record stands for each. When a block is added, the two oldest narrow ones are joined. All of
this follows from the numbers alone, so whoever deletes and whoever reads need not talk.
"""

import hashlib

from disttrain.elastic.protocol.messages import Record

RECENT = 1024
"""At least so many of the newest records are kept."""
SAMPLES = 512
"""So many of the earlier ones are kept."""
BATCH = 64
"""Records are deleted so many at a time."""


def past_of(record: Record, start: int) -> int:
    """Returns how many records are in the past, of a log that began after the round ``start``."""
    count = max(0, min(record.kept_from - 1, record.number - RECENT) - start)
    return count - count % BATCH


def stand_in(index: int, past: int) -> int:
    """Returns the record that is kept in place of another. Both are counted from the log's first, which is 0."""
    if index >= past or past <= SAMPLES:
        return index
    narrow = _narrow_width(past)
    pair = index - index % (2 * narrow)
    width = narrow if past - SAMPLES * narrow <= pair < SAMPLES * narrow else 2 * narrow
    first = index - index % width
    while width > 1:  # a fixed place in each block could meet the same fragment every time
        width //= 2
        first += width * (hashlib.blake2s(f"{first} {width}".encode()).digest()[0] % 2)
    return first


def needless(before: int, past: int) -> list[int]:
    """Returns the records that are to be deleted when the past has grown from ``before``."""
    return sorted({*_sample(before), *range(before, past)} - _sample(past)) if past > before else []


def _sample(past: int) -> set[int]:
    return {each for index in range(0, past, _narrow_width(past)) if (each := stand_in(index, past)) < past}


def _narrow_width(past: int) -> int:
    """Returns the power of two of which the past has more than ``SAMPLES`` blocks, and at most twice as many."""
    return 1 << max(0, ((past - 1) // SAMPLES).bit_length() - 1)
