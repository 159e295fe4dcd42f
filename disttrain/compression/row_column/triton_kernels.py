"""The functions of `row_blocks.py` for tiles, as three Triton kernels. `launches.py` imports this file when it first needs one.

A tile is one row block. A kernel works on ``BLOCK_ROWS`` of its rows at a time, as ``[8, rows, width / 8]``: the first axis
counts the eighths of a row. Entries that share a byte then belong to one thread, and a row to one warp. A tile may have any
height: the rows of a block beyond its end are read as zeros, and are not written.

Tensors arrive as addresses, and 0 stands for one that is absent. Vectors have a ``stride`` in bytes. With a ``table`` of
`scattered.py`, the address is that of a list of the tensors' addresses. No address needs more alignment than its dtype's.
"""

import triton
import triton.language as tl

from disttrain.compression.row_column import geometry, row_blocks, scattered
from disttrain.compression.triton_basics import kernel, pointer

BLOCK_ROWS = tl.constexpr(min(geometry.TILE_HEIGHTS))
STATUS_BYTES = tl.constexpr(geometry.TILES_STATUS_BYTES)
ROW_BITS = tl.constexpr(scattered.ROW_BITS)
ROW_MASK = tl.constexpr(2**scattered.ROW_BITS - 1)
NO_ROW = tl.constexpr(scattered.NO_ROW)
LEAST_NORM = tl.constexpr(row_blocks.LEAST_NORM)
COLUMN_SHIFT = tl.constexpr(row_blocks.COLUMN_SHIFT)
COLUMN_BIAS = tl.constexpr(row_blocks.COLUMN_BIAS)
BFLOAT16_NAN = tl.constexpr(0x7FC0)


@kernel
def encode(
    g: tl.int64,
    g_stride: tl.int64,
    table: tl.int64,
    error: tl.int64,
    error_stride: tl.int64,
    estimate: tl.int64,
    estimate_stride: tl.int64,
    new_error: tl.int64,
    new_error_stride: tl.int64,
    new_estimate: tl.int64,
    new_estimate_stride: tl.int64,
    payloads: tl.int64,
    payloads_stride: tl.int64,
    num_tiles: tl.int32,
    height: tl.int32,
    fed_back,
    kept_beyond,
    inverse_spacing,
    WIDTH: tl.constexpr,
    BITS: tl.constexpr,
    DTYPE: tl.constexpr,
):
    """Compresses a tile in two passes. If it is not finite, it clears its vector's status bytes, which begin as "finite"."""
    vector = (tl.program_id(0) // num_tiles).to(tl.int64)
    tile = (tl.program_id(0) % num_tiles).to(tl.int64)
    status = pointer(payloads + vector * payloads_stride, tl.uint8)
    row_block = status + _row_block_offset(tile, height, WIDTH, BITS)
    columns = _columns(8, WIDTH)
    block = tl.arange(0, BLOCK_ROWS)[None, :, None]
    error = error + vector * error_stride
    estimate = estimate + vector * estimate_stride

    # Normalize the rows, and take the columns' norms as their scales.
    squares = tl.full((8, BLOCK_ROWS, WIDTH // 8), 0, tl.float32)
    not_finite = tl.full((1, BLOCK_ROWS, 1), 0, tl.int32)
    for first in range(0, height, BLOCK_ROWS):
        rows = tile * height + first + block
        is_row = first + block < height
        starts = _row_starts(g, g_stride, table, vector, num_tiles * height, rows, is_row, WIDTH, DTYPE)
        x = _load(starts, columns, DTYPE)
        x, old_error, old_estimate = _proposal(x, error, estimate, rows * WIDTH + columns, is_row, fed_back)
        normalized, norms = _normalized(x)
        squares += normalized * normalized
        not_finite |= tl.where(norms < float("inf"), 0, 1)
    if tl.max(not_finite) != 0:
        tl.store(status + tl.arange(0, STATUS_BYTES), 0)
    column_bytes = _column_bytes(tl.sqrt(tl.sum(squares, 1, keep_dims=True)))
    tl.store(row_block + 2 * height + columns, column_bytes.to(tl.uint8))
    column_scales = _column_scales(column_bytes)
    inverse_steps = inverse_spacing / tl.maximum(column_scales, LEAST_NORM)

    # Round the rows, and feed back what they decode to.
    for first in range(0, height, BLOCK_ROWS):
        rows = tile * height + first + block
        entries = rows * WIDTH + columns
        is_row = first + block < height
        starts = _row_starts(g, g_stride, table, vector, num_tiles * height, rows, is_row, WIDTH, DTYPE)
        x, old_error, old_estimate = _proposal(_load(starts, columns, DTYPE), error, estimate, entries, is_row, fed_back)
        integers, row_scales = _rounded(x, column_scales, inverse_steps, BITS)
        _write_rows(row_block, height, first + block, integers, row_scales, WIDTH, BITS)
        if (error != 0) | (estimate != 0):
            sent = _entries(integers, row_scales, column_scales, BITS)
            tl.debug_barrier()  # the new states may overwrite what another thread has yet to read
            if error != 0:
                rest = x - sent + kept_beyond * old_error
                tl.store(pointer(new_error + vector * new_error_stride, tl.float32) + entries, rest, mask=is_row)
            if estimate != 0:
                estimates = pointer(new_estimate + vector * new_estimate_stride, tl.float32)
                tl.store(estimates + entries, old_estimate + sent, mask=is_row)


@kernel
def decode(
    out: tl.int64,
    out_stride: tl.int64,
    table: tl.int64,
    payloads: tl.int64,
    payloads_stride: tl.int64,
    sender_stride: tl.int64,
    num_senders: tl.int32,
    num_tiles: tl.int32,
    height: tl.int32,
    clears: tl.int32,
    weight,
    WIDTH: tl.constexpr,
    BITS: tl.constexpr,
    DTYPE: tl.constexpr,
):
    """Adds the senders' weighted entries to one block, in their order. If it ``clears``, the sums begin at zero."""
    blocks_of_a_tile = tl.cdiv(height, BLOCK_ROWS)
    tiles_before = (tl.program_id(0) // blocks_of_a_tile).to(tl.int64)
    vector = tiles_before // num_tiles
    tile = tiles_before % num_tiles
    columns = _columns(8, WIDTH)
    rows = tl.program_id(0) % blocks_of_a_tile * BLOCK_ROWS + tl.arange(0, BLOCK_ROWS)[None, :, None]
    starts = _row_starts(out, out_stride, table, vector, num_tiles * height, tile * height + rows, rows < height, WIDTH, DTYPE)
    sums = tl.full((8, BLOCK_ROWS, WIDTH // 8), 0, tl.float32)
    if clears == 0:
        sums = _load(starts, columns, DTYPE)
    status = pointer(payloads + vector * payloads_stride, tl.uint8)
    offset = _row_block_offset(tile, height, WIDTH, BITS)
    for _ in range(num_senders):
        row_block = status + offset
        integers, row_scales = _read_rows(row_block, height, tl.minimum(rows, height - 1), WIDTH, BITS)
        row_scales = tl.where(tl.load(status) != 0, row_scales, BFLOAT16_NAN)
        column_scales = _column_scales(tl.load(row_block + 2 * height + columns).to(tl.int32))
        sums += _entries(integers, row_scales, column_scales, BITS) * weight
        status += sender_stride
    _store(starts, columns, sums, DTYPE)


@kernel
def copy(
    source: tl.int64,
    source_table: tl.int64,
    target: tl.int64,
    target_table: tl.int64,
    num_rows: tl.int64,
    WIDTH: tl.constexpr,
    SOURCE_DTYPE: tl.constexpr,
    TARGET_DTYPE: tl.constexpr,
):
    """Copies one block."""
    rows = tl.program_id(0).to(tl.int64) * BLOCK_ROWS + tl.arange(0, BLOCK_ROWS)[None, :, None]
    columns = _columns(8, WIDTH)
    is_row = rows < num_rows
    x = _load(_row_starts(source, 0, source_table, 0, 0, rows, is_row, WIDTH, SOURCE_DTYPE), columns, SOURCE_DTYPE)
    _store(_row_starts(target, 0, target_table, 0, 0, rows, is_row, WIDTH, TARGET_DTYPE), columns, x, TARGET_DTYPE)


# The mathematics. A row's scale is kept as the 16 bits of its bfloat16, whose lowest says whether the row has zeros.


@triton.jit
def _proposal(x, error, estimate, entries, is_row, fed_back):
    """Returns what the rule wants to send for gradients ``x``, and the old states."""
    old_error = tl.full(x.shape, 0, tl.float32)
    old_estimate = old_error
    if estimate != 0:
        old_estimate = tl.load(pointer(estimate, tl.float32) + entries, mask=is_row, other=0)
        x -= old_estimate
    if error != 0:
        old_error = tl.load(pointer(error, tl.float32) + entries, mask=is_row, other=0)
        x += fed_back * old_error
    return x, old_error, old_estimate


@triton.jit
def _normalized(x):
    norms = tl.sqrt(_row_sums(x * x))
    return x * tl.where(norms > LEAST_NORM, 1 / norms, 0.0), norms


@triton.jit
def _rounded(x, column_scales, inverse_steps, BITS: tl.constexpr):
    """Returns a block's integers, and its rows' scales."""
    normalized, norms = _normalized(x)
    column_squares = column_scales * column_scales
    has_zeros = (_row_sums(tl.where(x == 0, column_squares, 0.0)) > 0) & (norms > LEAST_NORM)
    factors = tl.sqrt(_row_sums(tl.where(x == 0, 0.0, column_squares)))
    if BITS == 1:
        factors = tl.where(has_zeros & (_row_sums(normalized * tl.abs(normalized)) < 0), -factors, factors)
    centres = _centres(has_zeros, BITS)
    positions = normalized * inverse_steps * factors + (centres + 0.5)
    integers = tl.minimum(tl.where(positions > 0, positions, 0.0), (1 << BITS) - 1.0).to(tl.int32)
    levels = (integers.to(tl.float32) - centres) * column_scales
    fitted = norms * _row_sums(normalized * levels) / tl.maximum(_row_sums(levels * levels), LEAST_NORM)
    rounded = ((fitted.to(tl.int32, bitcast=True) >> 16) + 1) & 0xFFFE
    return integers, rounded | has_zeros.to(tl.int32)


@triton.jit
def _entries(integers, row_scales, column_scales, BITS: tl.constexpr):
    levels = (integers.to(tl.float32) - _centres((row_scales & 1) != 0, BITS)) * column_scales
    return levels * (row_scales << 16).to(tl.float32, bitcast=True)


@triton.jit
def _centres(has_zeros, BITS: tl.constexpr):
    return tl.where(has_zeros, (1 << BITS) / 2 - 1, (1 << BITS) / 2 - 0.5)


@triton.jit
def _row_sums(x):
    return tl.sum(tl.sum(x, 0, keep_dims=True), 2, keep_dims=True)


@triton.jit
def _column_bytes(norms):
    half_steps = norms.to(tl.int32, bitcast=True) >> (COLUMN_SHIFT - 1)
    return tl.minimum(tl.maximum(((half_steps + 1) >> 1) - COLUMN_BIAS, 0), 255)


@triton.jit
def _column_scales(column_bytes):
    return tl.where(column_bytes != 0, (column_bytes + COLUMN_BIAS) << COLUMN_SHIFT, 0).to(tl.float32, bitcast=True)


# The payload, as `geometry.py` lays it out.


@triton.jit
def _row_block_offset(tile, height, WIDTH: tl.constexpr, BITS: tl.constexpr):
    return tile * (height * (2 + BITS * WIDTH // 8) + WIDTH) + STATUS_BYTES


@triton.jit
def _write_rows(row_block, height, rows, integers, row_scales, WIDTH: tl.constexpr, BITS: tl.constexpr):
    is_row = rows < height
    tl.store(row_block + rows, row_scales.to(tl.uint8), mask=is_row)
    tl.store(row_block + height + rows, (row_scales >> 8).to(tl.uint8), mask=is_row)
    packed = row_block + 2 * height + WIDTH + rows * (BITS * WIDTH // 8)
    if BITS == 3:
        _pack(packed, integers & 3, is_row, WIDTH, 2)
        _pack(packed + WIDTH // 4, integers >> 2, is_row, WIDTH, 1)
    else:
        _pack(packed, integers, is_row, WIDTH, BITS)


@triton.jit
def _read_rows(row_block, height, rows, WIDTH: tl.constexpr, BITS: tl.constexpr):
    row_scales = tl.load(row_block + rows).to(tl.int32) | (tl.load(row_block + height + rows).to(tl.int32) << 8)
    packed = row_block + 2 * height + WIDTH + rows * (BITS * WIDTH // 8)
    if BITS == 3:
        integers = _unpacked(packed, WIDTH, 2) | (_unpacked(packed + WIDTH // 4, WIDTH, 1) << 2)
    else:
        integers = _unpacked(packed, WIDTH, BITS)
    return integers, row_scales


@triton.jit
def _pack(packed, integers, is_row, WIDTH: tl.constexpr, BITS: tl.constexpr):
    shifted = integers << (tl.arange(0, 8)[:, None, None] // BITS * BITS)
    folded = tl.sum(tl.reshape(shifted, (8 // BITS, BITS, BLOCK_ROWS, WIDTH // 8)), 0)
    tl.store(packed + _columns(BITS, WIDTH), folded.to(tl.uint8), mask=is_row)


@triton.jit
def _unpacked(packed, WIDTH: tl.constexpr, BITS: tl.constexpr):
    eighths = tl.arange(0, 8)[:, None, None]
    folded = tl.load(packed + (eighths % BITS * (WIDTH // 8) + tl.arange(0, WIDTH // 8)[None, None, :]))
    return (folded.to(tl.int32) >> (eighths // BITS * BITS)) & ((1 << BITS) - 1)


# Rows in memory. bfloat16 is converted by its bits, which is the same on GPUs that lack it, and in Triton's interpreter.


@triton.jit
def _columns(EIGHTHS: tl.constexpr, WIDTH: tl.constexpr):
    return tl.arange(0, EIGHTHS)[:, None, None] * (WIDTH // 8) + tl.arange(0, WIDTH // 8)[None, None, :]


@triton.jit
def _row_starts(address, stride, table, vector, num_rows, rows, is_row, WIDTH: tl.constexpr, DTYPE: tl.constexpr):
    """Returns the addresses of some ``rows`` of a vector that has ``num_rows``. A row of padding has the address 0."""
    row_bytes: tl.constexpr = WIDTH * (4 if DTYPE == "float32" else 2)
    has_table = tl.broadcast_to(table, rows.shape) != 0
    entries = tl.load(pointer(table, tl.int32) + vector * num_rows + rows, mask=has_table & is_row, other=NO_ROW)
    tensors = tl.load(pointer(address, tl.int64) + (entries >> ROW_BITS), mask=entries != NO_ROW, other=0)
    in_table = tl.where(entries != NO_ROW, tensors + (entries & ROW_MASK).to(tl.int64) * row_bytes, 0)
    return tl.where(has_table, in_table, tl.where(is_row, address + vector * stride + rows * row_bytes, 0))


@triton.jit
def _load(starts, columns, DTYPE: tl.constexpr):
    if DTYPE == "bfloat16":
        halves = tl.load(pointer(starts, tl.int16) + columns, mask=starts != 0, other=0)
        x = (halves.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    elif DTYPE == "float16":
        x = tl.load(pointer(starts, tl.float16) + columns, mask=starts != 0, other=0).to(tl.float32)
    else:
        x = tl.load(pointer(starts, tl.float32) + columns, mask=starts != 0, other=0)
    return x


@triton.jit
def _store(starts, columns, x, DTYPE: tl.constexpr):
    if DTYPE == "bfloat16":
        words = x.to(tl.int32, bitcast=True)
        nearest_even = (words + 0x7FFF + ((words >> 16) & 1)) >> 16
        halves = tl.where(x == x, nearest_even, BFLOAT16_NAN).to(tl.int16)
        tl.store(pointer(starts, tl.int16) + columns, halves, mask=starts != 0)
    elif DTYPE == "float16":
        tl.store(pointer(starts, tl.float16) + columns, x.to(tl.float16), mask=starts != 0)
    else:
        tl.store(pointer(starts, tl.float32) + columns, x, mask=starts != 0)
