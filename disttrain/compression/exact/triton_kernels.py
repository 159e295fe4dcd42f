"""The functions of `in_torch.py` as three Triton kernels, in which a program has one block. `launches.py` imports this file.

Entries and numbers are uint32. A *stream* is a block's first word and the number of its words. Beyond those, a kernel reads zeros
and writes nothing. Tensors arrive as addresses.
"""

import triton
import triton.language as tl

from disttrain.compression.exact import layout
from disttrain.compression.triton_basics import kernel, pointer

BLOCK = tl.constexpr(layout.BLOCK)
PLAIN = tl.constexpr(layout.PLAIN)
DEPTH_BITS = tl.constexpr(layout.DEPTH_BITS)
HEADER_BITS = tl.constexpr(layout.DEPTH_BITS + layout.PIVOT_BITS)
FIRST_LEVEL, SECOND_LEVEL, THIRD_LEVEL = map(tl.constexpr, layout.LENGTH_LEVELS)
LEAST_TELLING_SYMBOL = tl.constexpr(layout.LEAST_TELLING_SYMBOL)
FIRST_MIXER, SECOND_MIXER = map(tl.constexpr, layout.MIXERS)


@kernel
def measure(
    sizes: tl.int64, old: tl.int64, new: tl.int64, entries: tl.int64, shift: tl.int32, mask: tl.int32, BITS: tl.constexpr
):
    block = tl.program_id(0).to(tl.int64)
    olds = _load_entries(old, block, entries, BITS)
    symbols = _symbols(olds, _load_entries(new, block, entries, BITS), BITS)
    num_words, _, _, _, _ = _analysed(symbols, _exponents(olds, shift, mask), entries - block * BLOCK, BITS)
    tl.store(pointer(sizes, tl.int32) + block, num_words)


@kernel
def encode(
    message: tl.int64,
    size: tl.int64,
    old: tl.int64,
    new: tl.int64,
    entries: tl.int64,
    shift: tl.int32,
    mask: tl.int32,
    BITS: tl.constexpr,
):
    block = tl.program_id(0).to(tl.int64)
    olds = _load_entries(old, block, entries, BITS)
    news = _load_entries(new, block, entries, BITS)
    tl.atomic_add(pointer(message, tl.int32), _checksum(news, block), sem="relaxed")
    symbols = _symbols(olds, news, BITS)
    num_words, depth, pivot, lengths, widths = _analysed(symbols, _exponents(olds, shift, mask), entries - block * BLOCK, BITS)
    if num_words > 0:
        words, room = _stream(pointer(message, tl.int32), size, block, entries)
        tl.atomic_or(words, depth | (pivot << DEPTH_BITS), mask=room > 0, sem="relaxed")
        place = tl.full([], HEADER_BITS, tl.int32)
        is_plain = depth == PLAIN  # then all fields but the last are empty; at a branch for that, Triton 3.2 aborts the process
        changed = tl.where(is_plain, 0, (symbols > 0).to(tl.int32))
        fours = _any_of_four(changed)
        sixteens = _any_of_four(fours)
        top = _any_of_four(sixteens)
        place = _put(words, room, place, top, tl.zeros_like(top) + (depth == 3).to(tl.int32))
        place = _put(words, room, place, sixteens, _flag_widths(2, depth, top))
        place = _put(words, room, place, fours, _flag_widths(1, depth, sixteens))
        place = _put(words, room, place, changed, _flag_widths(0, depth, fours))
        rest = tl.where(changed > 0, lengths, -1)  # below 0 for an entry that does not reach a level
        place, rest = _put_level(words, room, place, rest, FIRST_LEVEL)
        place, rest = _put_level(words, room, place, rest, SECOND_LEVEL)
        place, rest = _put_level(words, room, place, rest, THIRD_LEVEL)
        widths = tl.where(is_plain, tl.where(_is_inside(block, entries), BITS, 0), widths)
        _put(words, room, place, symbols - changed, widths)


@kernel
def decode(
    errors: tl.int64,
    rows: tl.int64,
    rows_stride: tl.int64,
    entries: tl.int64,
    messages: tl.int64,
    bounds: tl.int64,
    shift: tl.int32,
    mask: tl.int32,
    BITS: tl.constexpr,
):
    """``bounds`` has the word at which each row's message begins, and the end of the last. ``rows_stride`` is in bytes."""
    block = tl.program_id(0) % tl.cdiv(entries, BLOCK)
    row = tl.program_id(0) // tl.cdiv(entries, BLOCK)
    first = tl.load(pointer(bounds, tl.int64) + row)
    size = tl.load(pointer(bounds, tl.int64) + row + 1) - first
    if size > 0:
        message = pointer(messages, tl.int32) + first
        values = _load_entries(rows + row * rows_stride, block, entries, BITS)
        words, room = _stream(message, size, block, entries)
        if room > 0:
            symbols = _read_symbols(words, room, _exponents(values, shift, mask), BITS)
            values += (symbols >> 1) ^ (0 - (symbols & 1))
            values = tl.where(_is_inside(block, entries), _lowest(values, BITS), 0)
            tl.store(_entries_at(rows + row * rows_stride, block, BITS), values, mask=_is_inside(block, entries))
        expected = tl.load(message, mask=block == 0, other=0)
        tl.atomic_add(pointer(errors, tl.int32) + row, _checksum(values, block) - expected, sem="relaxed")


# --- a block's fields ----------------------------------------------------------------------------------------------------------


@triton.jit
def _analysed(symbols, exponents, entries_left, BITS: tl.constexpr):
    """Returns the block's number of words, depth and pivot, and each entry's length and width."""
    changed = (symbols > 0).to(tl.int32)
    depth, num_flags = _best_depth(changed)
    number_lengths = _bit_length(symbols - 1) * changed
    tells = (symbols >= LEAST_TELLING_SYMBOL).to(tl.int32)
    count = tl.sum(tells)
    pivot = (tl.sum((number_lengths - 1 + exponents) * tells) + count // 2) // tl.maximum(count, 1)
    orders = _orders(pivot, exponents, BITS)
    lengths = tl.maximum(number_lengths - orders, 0)
    widths = _number_widths(orders, lengths, BITS) * changed
    second = lengths - _ones(FIRST_LEVEL)
    third = second - _ones(SECOND_LEVEL)
    length_bits = FIRST_LEVEL * changed + tl.where(second >= 0, SECOND_LEVEL, 0) + tl.where(third >= 0, THIRD_LEVEL, 0)
    coded = (HEADER_BITS + num_flags + tl.sum(widths + length_bits) + 31) // 32
    plain = (HEADER_BITS + BITS * tl.minimum(entries_left, BLOCK).to(tl.int32) + 31) // 32
    num_words = tl.minimum(coded, plain) * tl.max(changed)
    return num_words, tl.where(coded < plain, depth, PLAIN), tl.where(coded < plain, pivot, 0), lengths, widths


@triton.jit
def _read_symbols(words, room, exponents, BITS: tl.constexpr):
    header = tl.load(words) & _ones(HEADER_BITS)
    depth = header & _ones(DEPTH_BITS)
    place = tl.full([], HEADER_BITS, tl.int32)
    place, top = _take(words, room, place, tl.zeros([BLOCK // 64], tl.int32) + (depth == 3).to(tl.int32))
    place, sixteens = _take(words, room, place, _flag_widths(2, depth, top.to(tl.int32)))
    place, fours = _take(words, room, place, _flag_widths(1, depth, sixteens.to(tl.int32)))
    place, changed = _take(words, room, place, _flag_widths(0, depth, fours.to(tl.int32)))
    place, first = _take(words, room, place, tl.where(changed > 0, FIRST_LEVEL, 0))
    place, second = _take(words, room, place, tl.where(first == _ones(FIRST_LEVEL), SECOND_LEVEL, 0))
    place, third = _take(words, room, place, tl.where(second == _ones(SECOND_LEVEL), THIRD_LEVEL, 0))
    lengths = (first + second + third).to(tl.int32)
    widths = _number_widths(_orders(header >> DEPTH_BITS, exponents, BITS), lengths, BITS)
    place, values = _take(words, room, place, tl.where(depth == PLAIN, BITS, tl.where(changed > 0, widths, 0)))
    return values + ((lengths > 0).to(tl.uint32) << widths.to(tl.uint32)) + changed


@triton.jit
def _best_depth(flags):
    """Returns the least depth of those that need the fewest flags, and that number."""
    depth = tl.full([], 0, tl.int32)
    fewest = tl.full([], BLOCK, tl.int32)
    below = tl.full([], 0, tl.int32)
    for level in tl.static_range(1, PLAIN):
        below += 4 * tl.sum(tl.max(tl.reshape(flags, [BLOCK >> (2 * level), 1 << (2 * level)]), 1))
        num_flags = (BLOCK >> (2 * level)) + below
        depth = tl.where(num_flags < fewest, level, depth)
        fewest = tl.minimum(num_flags, fewest)
    return depth, fewest


@triton.jit
def _any_of_four(flags):
    return tl.max(tl.reshape(flags, [flags.shape[0] // 4, 4]), 1)


@triton.jit
def _flag_widths(level, depth, above):
    inherited = tl.reshape(tl.broadcast_to(above[:, None], [above.shape[0], 4]), [4 * above.shape[0]])
    return tl.where(depth == level, 1, tl.where(depth > level, inherited, 0))


@triton.jit
def _put_level(words, room, place, rest, WIDTH: tl.constexpr):
    largest = _ones(WIDTH)
    return _put(words, room, place, tl.minimum(rest, largest), tl.where(rest >= 0, WIDTH, 0)), rest - largest


@triton.jit
def _symbols(olds, news, BITS: tl.constexpr):
    differences = _lowest(news - olds, BITS)
    return _lowest((differences << 1) ^ (0 - (differences >> (BITS - 1))), BITS)


@triton.jit
def _exponents(values, shift, mask):
    return (values >> shift.to(tl.uint32)).to(tl.int32) & mask


@triton.jit
def _orders(pivot, exponents, BITS: tl.constexpr):
    return tl.minimum(tl.maximum(pivot - exponents, 1), BITS - 1)


@triton.jit
def _number_widths(orders, lengths, BITS: tl.constexpr):
    return tl.minimum(orders + tl.maximum(lengths - 1, 0), BITS - 1)


@triton.jit
def _checksum(values, block):
    factors = (tl.arange(0, BLOCK) + 1).to(tl.uint32) * tl.full([], FIRST_MIXER, tl.uint32)
    factors = ((factors ^ (factors >> 15)) * tl.full([], SECOND_MIXER, tl.uint32)) | 1
    return (tl.sum((values ^ (values >> 16)) * factors) * (2 * block + 1).to(tl.uint32)).to(tl.int32)


# --- entries and bits ----------------------------------------------------------------------------------------------------------


@triton.jit
def _entries_at(address, block, BITS: tl.constexpr):
    if BITS == 8:
        first = pointer(address, tl.uint8)
    elif BITS == 16:
        first = pointer(address, tl.uint16)
    else:
        first = pointer(address, tl.uint32)
    return first + block * BLOCK + tl.arange(0, BLOCK)


@triton.jit
def _is_inside(block, entries):
    return tl.arange(0, BLOCK) < tl.minimum(entries - block * BLOCK, BLOCK).to(tl.int32)


@triton.jit
def _load_entries(address, block, entries, BITS: tl.constexpr):
    return tl.load(_entries_at(address, block, BITS), mask=_is_inside(block, entries), other=0).to(tl.uint32)


@triton.jit
def _stream(message, size, block, entries):
    table_end = 1 + tl.cdiv(entries, BLOCK)
    start = tl.minimum(tl.maximum(tl.load(message + block, mask=block > 0, other=0), 0), size - table_end)
    end = tl.minimum(tl.maximum(tl.load(message + block + 1), 0), size - table_end)
    return message + table_end + start, (end - start).to(tl.int32)


@triton.jit
def _put(words, room, place, values, widths):
    """Writes a field at the bit ``place``, and returns the place after it."""
    starts = place + tl.cumsum(widths, 0) - widths
    shifted = _masked(values.to(tl.uint64), widths) << (starts & 31).to(tl.uint64)
    for half in tl.static_range(2):
        bits = (shifted >> (32 * half)).to(tl.int32)
        index = (starts >> 5) + half
        tl.atomic_or(words + index, bits, mask=(bits != 0) & (index < room), sem="relaxed")
    return place + tl.sum(widths)


@triton.jit
def _take(words, room, place, widths):
    """Returns the place after the field at the bit ``place``, and its values."""
    starts = place + tl.cumsum(widths, 0) - widths
    index = starts >> 5
    low = tl.load(words + index, mask=(widths > 0) & (index < room), other=0)
    high = tl.load(words + index + 1, mask=((starts & 31) + widths > 32) & (index + 1 < room), other=0)
    window = low.to(tl.uint32).to(tl.uint64) | (high.to(tl.uint64) << 32)
    return place + tl.sum(widths), _masked(window >> (starts & 31).to(tl.uint64), widths).to(tl.uint32)


@triton.jit
def _ones(width):
    return (tl.full([], 1, tl.int32) << width) - 1


@triton.jit
def _masked(values, widths):
    return values & ((tl.full([], 1, tl.uint64) << widths.to(tl.uint64)) - 1)


@triton.jit
def _lowest(values, BITS: tl.constexpr):
    return (values << (32 - BITS)) >> (32 - BITS)


@triton.jit
def _bit_length(numbers):
    """Searches by halves, because the interpreter cannot count leading zeros."""
    lengths = tl.zeros(numbers.shape, tl.int32)
    for step in tl.static_range(5):
        is_longer = (numbers >> (16 >> step)) > 0
        numbers = tl.where(is_longer, numbers >> (16 >> step), numbers)
        lengths += tl.where(is_longer, 16 >> step, 0)
    return lengths + numbers.to(tl.int32)
