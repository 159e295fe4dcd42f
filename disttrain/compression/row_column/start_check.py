"""Checks Triton's kernels against plain torch on the run's own GPU, before they see a gradient.

Decoding and copying must give equal bits, or the workers' models would drift apart. An encoder may round an entry on a border the
other way. So it must be as accurate as torch's, and feed back exactly what its payload decodes to.
"""

from collections.abc import Collection

import torch
from torch import Tensor

from disttrain.compression.base import Recurrence, ceil_div, is_finite
from disttrain.compression.row_column import in_torch, launches
from disttrain.compression.row_column.geometry import TILE_HEIGHTS, Geometry
from disttrain.compression.row_column.scattered import NO_ROW, ROW_BITS, ScatteredRows
from disttrain.compression.vector_passes import INTEGERS

NUM_VECTORS = 2
NUM_TILES = 2
ROWS_OF_LOW_TILES = 64
"""A vector of low tiles gets more of them, or chance would decide how accurate an encoder seems."""
SENDERS = [[0, 1, 1], [1, 0, 0]]
"""The payloads that each vector receives. A third is no power of two, so a fused multiply-add or another order changes bits."""
RULE = Recurrence(fed_back=0.5, kept=0.75)
MOST_ERROR_RATIO = 1.05
"""The kernel's error may be so many times as long as torch's."""
PADDING_EVERY = 7


class KernelMismatch(Exception):
    """A kernel's result is not that of plain torch."""


def check_kernels(device: torch.device, geometry: Geometry, dtype: torch.dtype, state_kinds: Collection[str]) -> None:
    """Raises unless all kernels are right for tiles of this shape and these bits. It draws from no global generator."""
    is_low = geometry.height < min(TILE_HEIGHTS)
    geometry = geometry._replace(row_blocks=ceil_div(ROWS_OF_LOW_TILES, geometry.height) if is_low else NUM_TILES)
    with torch.no_grad(), torch.autocast(device.type, enabled=False):
        g = _unaligned(_gradients(geometry).to(device, dtype))
        payloads = _check_encoding(g, geometry, ())
        for kinds in sorted({("error",), tuple(state_kinds)} - {()}):  # whoever encodes a mean again may keep an error
            _check_encoding(g, geometry, kinds)
        received = _unaligned(payloads[torch.tensor(SENDERS, device=device)])
        _check_rows(g, payloads, received, geometry)
        _check_sums(g, received, geometry)
        _check_not_finite(g, geometry)


def _gradients(geometry: Geometry) -> Tensor:
    """Returns vectors whose rows and columns have unlike scales, with rows of zeros, a column of zeros, and sparse rows."""
    generator = torch.Generator().manual_seed(0)
    shape = (NUM_VECTORS * geometry.row_blocks * geometry.height, geometry.columns)
    rows, scales = torch.randn(2, *shape, generator=generator, dtype=torch.float32, device="cpu")
    rows *= scales[:, :1].exp() * scales[:1].mul(0.5).exp()
    rows[::PADDING_EVERY] = 0
    rows[:, 3] = 0
    rows[1::4, ::2] = 0
    return rows.view(NUM_VECTORS, -1)


def _check_encoding(g: Tensor, geometry: Geometry, kinds: Collection[str]) -> Tensor:
    """Returns the kernel's payloads."""
    old = {kind: g.float().roll(shift, -1) for shift, kind in enumerate(kinds, 1)}
    states = {kind: _unaligned(state) for kind, state in old.items()}
    payloads = launches.encode(g, geometry, RULE, states, states)
    sent = _mean(payloads[:, None], geometry)

    error = old.get("error", 0.0)
    x = g.float() - old.get("estimate", 0.0) + RULE.fed_back * error
    if sent[x == 0].any():
        raise KernelMismatch("encoding does not keep zeros")
    sent_by_torch = _mean(in_torch.encode(x, geometry, Recurrence(), {}, {})[:, None], geometry)
    if not _relative_error(sent, x, geometry) <= MOST_ERROR_RATIO * _relative_error(sent_by_torch, x, geometry):
        raise KernelMismatch("encoding is less accurate than in torch")
    if "error" in old:
        _require_equal(states["error"], x - sent + (RULE.kept - RULE.fed_back) * error, "the new error")
    if "estimate" in old:
        _require_equal(states["estimate"], old["estimate"] + sent, "the new estimate")
    return payloads


def _check_sums(g: Tensor, received: Tensor, geometry: Geometry) -> None:
    weights = [1 / received.shape[1]] * received.shape[1]
    sums = _unaligned(g.float())
    expected = sums.clone()
    launches.add_decoded_(sums, received, weights, geometry)
    in_torch.add_decoded_(expected, received, weights, geometry)
    _require_equal(sums, expected, "a decoded sum")


def _check_rows(g: Tensor, payloads: Tensor, received: Tensor, geometry: Geometry) -> None:
    """Scatters the rows of ``g`` over two tensors, backwards. Rows of zeros become padding, and their memory holds ones."""
    width = geometry.columns
    numbers = torch.arange(g.numel() // width, device=g.device)
    is_padding = numbers % PADDING_EVERY == 0

    def scattered(x: Tensor) -> Tensor:
        return x.reshape(-1, width).to(g.dtype).masked_fill(is_padding[:, None], 1).flip(0).reshape(2, -1)

    indices = numbers.flip(0)
    half = len(indices) // 2
    table = (((indices // half) << ROW_BITS) + indices % half).masked_fill(is_padding, NO_ROW)
    memory = _unaligned(scattered(g))
    rows = ScatteredRows(memory.unbind(), table.int(), width)
    if not torch.equal(launches.encode_rows(rows, geometry), payloads):
        raise KernelMismatch("scattered rows are encoded otherwise than adjacent ones")

    mean = _mean(received, geometry)
    for dtype in {g.dtype, torch.float32}:
        tiles = torch.ones(g.shape, dtype=dtype, device=g.device)
        launches.copy_rows(rows, tiles, to_tiles=True)
        _require_equal(tiles, g.to(dtype), "a copy to tiles")
        launches.copy_rows(rows, mean.to(dtype), to_tiles=False)
        _require_equal(memory, scattered(mean), "a copy from tiles")
        memory.copy_(scattered(g))
    launches.decode_rows_(rows, received, geometry)
    _require_equal(memory, scattered(mean), "a decoded mean")


def _check_not_finite(g: Tensor, geometry: Geometry) -> None:
    """One bad entry makes all of its vector NaN, and no other vector."""
    g = torch.cat([g, g[:1]])
    g[0, 0] = torch.nan
    g[2, -1] = -torch.inf
    payloads = launches.encode(g, geometry, RULE, {}, {})
    if is_finite(payloads).tolist() != [False, True, False]:
        raise KernelMismatch("encoding does not tell which gradients are finite")
    table = torch.arange(g.numel() // geometry.columns, dtype=torch.int32, device=g.device)
    launches.decode_rows_(ScatteredRows([g], table, geometry.columns), payloads[:, None], geometry)
    if not g[::2].isnan().all() or not g[1].isfinite().all():
        raise KernelMismatch("decoding does not tell which gradients are finite")


def _mean(payloads: Tensor, geometry: Geometry) -> Tensor:
    """Returns the senders' mean of ``payloads [count, senders, bytes]``, by plain torch."""
    count, senders, _ = payloads.shape
    mean = payloads.new_zeros(count, geometry.row_blocks * geometry.row_block_entries, dtype=torch.float32)
    in_torch.add_decoded_(mean, payloads, [1 / senders] * senders, geometry)
    return mean


def _relative_error(sent: Tensor, x: Tensor, geometry: Geometry) -> float:
    """Returns the length of the error, in which short rows count as much as long ones."""
    errors = (sent - x).reshape(-1, geometry.columns).norm(dim=-1)
    norms = x.reshape(-1, geometry.columns).norm(dim=-1)
    return float((errors / norms)[norms > 0].norm())


def _unaligned(x: Tensor) -> Tensor:
    """Returns a copy of ``x [..., d]`` with one entry before each vector."""
    return x.new_zeros(*x.shape[:-1], x.shape[-1] + 1)[..., 1:].copy_(x)


def _require_equal(found: Tensor, expected: Tensor, what: str) -> None:
    integers = INTEGERS[found.element_size()]
    if not torch.equal(found.view(integers), expected.view(integers)):
        raise KernelMismatch(f"{what} has other bits than in torch")
