"""The kernels, in Triton's interpreter on a fake GPU, against plain torch on the CPU."""

import mmap

import pytest
import torch

from disttrain.cli.planning.prediction import EventRecordingWorld
from disttrain.compression.base import Recurrence
from disttrain.compression.row_column import in_torch, launches, on_gpu, start_check
from disttrain.compression.row_column.geometry import TILE_HEIGHTS, TILE_WIDTHS, Geometry
from disttrain.compression.row_column.scattered import MOST_TENSORS, NO_ROW, ROW_BITS, ScatteredRows
from disttrain.core.parameters import lay_out
from disttrain.strategies import strategies
from tests.compression.drive import step
from tests.compression.vectors import gaussian
from tests.device import ON_A_GPU
from tests.fake_cuda import CudaTensor

pytestmark = pytest.mark.usefixtures("gpu")
each_bits = pytest.mark.parametrize("bits", [1, 2, 3, 4])


def vectors(geometry, *leading):
    return gaussian(*leading, geometry.row_blocks * geometry.row_block_entries).float()


def encoded(backend, g, geometry):
    return backend.encode(g, geometry, Recurrence(), {}, {})


def mean_of(payloads, geometry):
    *leading, senders, _ = payloads.shape
    mean = torch.zeros(*leading, geometry.row_blocks * geometry.row_block_entries)
    in_torch.add_decoded_(mean, payloads.cpu(), [1 / senders] * senders, geometry)
    return mean


def assert_same_bits(found, expected):
    torch.testing.assert_close(found.cpu(), expected, rtol=0, atol=0, equal_nan=True)
    assert ((found.cpu().signbit() == expected.signbit()) | expected.isnan()).all()


def assert_coded_as_by_torch(payloads, g, geometry):
    """An entry halfway between two levels may take either, and so may a few that are nearly there."""
    found = mean_of(payloads[..., None, :], geometry)
    expected = mean_of(encoded(in_torch, g, geometry)[..., None, :], geometry)
    assert ((found - g).abs() != (expected - g).abs()).float().mean() < 0.002


@each_bits
@pytest.mark.parametrize(("height", "width"), list(zip(TILE_HEIGHTS, [*TILE_WIDTHS, 32], strict=True)))
def test_tiles_of_all_sides_are_coded_and_decoded_as_by_torch(bits, height, width):
    geometry = Geometry.of_tiles(1, height, width, bits)
    g = vectors(geometry, 1) * torch.logspace(-2, 2, width).repeat(height)
    payloads = encoded(on_gpu, g.cuda(), geometry)
    assert_coded_as_by_torch(payloads, g, geometry)
    out = torch.full_like(g, torch.nan).cuda()
    on_gpu.add_decoded_(out, payloads[:, None], [1.0], geometry, clears=True)
    assert_same_bits(out, mean_of(payloads[:, None], geometry))


@pytest.mark.parametrize(("height", "bits", "kinds"), [(2, 4, ()), (3, 2, ("error", "estimate")), (9, 3, ()), (28, 4, ())])
def test_tiles_of_any_height_pass_the_check_at_the_start(height, bits, kinds):
    """A thin shard's tiles end inside a block of the kernels."""
    geometry = Geometry.of_tiles(3, height, 64, bits)
    start_check.check_kernels(torch.device("cuda", 0), geometry, torch.bfloat16, kinds)
    g = vectors(geometry, 2)
    assert_coded_as_by_torch(encoded(on_gpu, g.cuda(), geometry), g, geometry)


EXTREMES = {
    "zeros": torch.zeros_like,
    "negative zeros": lambda x: -x.relu(),
    "constant": torch.ones_like,
    "one entry": lambda x: x * (x == x.min()),
    "an outlier": lambda x: torch.where(x == x.max(), 1e12, x),
    "denormal": lambda x: x * 1e-41,
    "tiny": lambda x: x * 1e-17,
    "huge": lambda x: x * 1e18,
    "unlike rows": lambda x: x * torch.logspace(-25, 17, 8)[:, None],
    "unlike columns": lambda x: x * torch.logspace(-15, 0, 32),
    "a ragged end": lambda x: x * (torch.arange(256).view(8, 32) < 77),
}


@each_bits
@pytest.mark.parametrize("change", EXTREMES.values(), ids=EXTREMES)
def test_extreme_gradients_are_coded_as_by_torch(bits, change):
    geometry = Geometry.of_tiles(1, 8, 32, bits)
    g = change(vectors(geometry).view(8, 32)).flatten()
    assert_coded_as_by_torch(encoded(on_gpu, g.cuda(), geometry), g, geometry)


@pytest.mark.parametrize("bad", [torch.nan, torch.inf, 1e25])
def test_an_entry_without_a_finite_square_clears_the_header_of_its_vector_alone(bad):
    geometry = Geometry.of_tiles(2, 16, 32, 4)
    g = vectors(geometry, 2)
    g[1, 5] = bad
    assert encoded(on_gpu, g.cuda(), geometry)[:, :16].tolist() == [[1] * 16, [0] * 16]


@each_bits
@pytest.mark.parametrize("weights", [[1 / 3] * 3, [0.1, 0.7, 0.2]])
def test_any_bytes_at_any_address_decode_to_torchs_bits(bits, weights):
    geometry = Geometry.of_tiles(2, 8, 64, bits)
    memory = torch.randint(256, (3, 2, geometry.payload_bytes + 3), generator=torch.Generator().manual_seed(bits)).byte()
    memory[..., 3] = 1
    expected = vectors(geometry, 2)
    out = expected.cuda()
    on_gpu.add_decoded_(out, memory.cuda()[..., 3:].transpose(0, 1), weights, geometry)
    in_torch.add_decoded_(expected, memory[..., 3:].transpose(0, 1), weights, geometry)
    assert expected.isfinite().float().mean() > 0.8
    assert_same_bits(out, expected)


@pytest.mark.parametrize("leading", [(), (1, 2, 1), (2, 1, 2)])
@pytest.mark.parametrize("target", ["new memory", "the old states", "the gradient"])
@pytest.mark.parametrize(
    ("rule", "kinds"),
    [(Recurrence(0.9, 0.9), ["error"]), (Recurrence(), ["estimate"]), (Recurrence(0.5, 1), ["error", "estimate"])],
)
def test_new_states_are_torchs_wherever_they_are_written(leading, target, rule, kinds):
    geometry = Geometry.of_tiles(1, 8, 32, 2)

    def coded(backend, device):
        memory = vectors(geometry, *leading, 1 + len(kinds)).to(device)
        g, *states = memory.unbind(-2)
        old = dict(zip(kinds, states, strict=True))
        new = {kind: torch.empty_like(g) for kind in kinds} if target == "new memory" else dict(old)
        if target == "the gradient":
            new[kinds[0]] = g
        payloads = backend.encode(g, geometry, rule, old, new)
        return [each.cpu() for each in (payloads, memory, *new.values())]

    torch.testing.assert_close(coded(on_gpu, "cuda"), coded(in_torch, "cpu"))


@each_bits
@pytest.mark.parametrize("dtype", launches.DTYPES)
def test_ragged_rows_are_read_and_written_in_place_and_nothing_beside_them(gpu, bits, dtype):
    geometry = Geometry.of_tiles(1, 16, 32, bits)
    before = gaussian(1000).to(dtype)
    memory = before.cuda()
    spans = [(1, 3), (100, 1), (135, 17)]  # where a tensor begins, and its number of rows
    named = [(number << ROW_BITS | row, start + 32 * row) for number, (start, count) in enumerate(spans) for row in range(count)]
    entries, starts = torch.tensor(named + [(NO_ROW, 0)] * 11)[torch.arange(32) * 5 % 32].T
    places = starts[:, None] + torch.arange(32)
    is_row = entries != NO_ROW
    rows = ScatteredRows([memory[start : start + 32 * count] for start, count in spans], entries.int().cuda(), 32)
    tiles = torch.ones(32, 32, device="cuda")

    gpu.forget()
    on_gpu.copy_rows(rows, tiles, to_tiles=True)
    payloads = on_gpu.encode_rows(rows, geometry)
    received = torch.stack([payloads, payloads.flip(0), payloads], dim=1)
    on_gpu.decode_rows_(rows, received, geometry)
    assert not gpu.waits

    assert_same_bits(tiles, torch.where(is_row[:, None], before[places].float(), 0))
    assert_coded_as_by_torch(payloads, tiles.cpu().view(2, -1), geometry)
    assert_same_bits(memory, before.index_put([places[is_row]], mean_of(received, geometry).view(32, 32)[is_row].to(dtype)))
    on_gpu.copy_rows(rows, tiles, to_tiles=False)
    assert_same_bits(memory, before)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_sixteen_bits_are_rounded_as_by_torch(dtype):
    ties = 1 + torch.arange(120) / 2048
    edges = torch.tensor([0, 1e-40, 1e-7, 65519, 65520, 3.4e38, torch.inf, torch.nan])
    edges.view(torch.int32)[-1] = 0x7FFFFFFF  # a GPU's NaN, which rounding by bits would carry into the sign
    x = torch.cat([ties, edges, -ties, -edges])
    out = torch.empty(256, dtype=dtype, device="cuda")
    on_gpu.copy_rows(ScatteredRows([out], torch.arange(8).int().cuda(), 32), x.cuda(), to_tiles=False)
    assert_same_bits(out, x.to(dtype))


def test_offsets_beyond_32_bits_reach_their_rows(gpu):
    geometry = Geometry.of_tiles(1, 8, 256, 4)
    untouched = mmap.mmap(-1, 2**32)  # only the pages that are used take memory
    large = torch.empty(2**30, device="cuda") if ON_A_GPU else CudaTensor(torch.frombuffer(untouched, dtype=torch.float32), gpu)
    g = vectors(geometry, 3)
    far_apart = large.as_strided(g.shape, (2**29 - 1024, 1)).copy_(g)
    assert_coded_as_by_torch(encoded(on_gpu, far_apart, geometry), g, geometry)
    last_rows = ScatteredRows([large] * MOST_TENSORS, torch.arange(2**31 - 8, 2**31).int().cuda(), 256)
    assert_coded_as_by_torch(on_gpu.encode_rows(last_rows, geometry), g[-1:], geometry)


@pytest.mark.parametrize(
    ("name", "settings", "workers"),
    [("quantized", {}, 2), ("quantized", {}, 4), ("quantized", {"bits": 2}, 2), ("econtrol", {}, 4)],
)
def test_a_strategy_codes_all_tiles_with_the_kernels_and_gets_the_cpus_means(monkeypatch, name, settings, workers):
    layout = lay_out([(str(shape), torch.empty(shape, device="meta")) for shape in [(19, 64), (9, 3, 3, 3), (7,)]])
    gradients = gaussian(2, 1, layout.d).float()

    def means(device):
        strategy = strategies[name](**settings).build()
        strategy.begin(torch.zeros(1, layout.d, device=device), layout, EventRecordingWorld(workers))
        return torch.stack([step(strategy, g.to(device, copy=True)).cpu() for g in gradients])

    expected = means("cpu")
    monkeypatch.setattr(on_gpu.start_check, "check_kernels", lambda *_: None)
    monkeypatch.delattr(in_torch, "row_blocks")
    assert (means("cuda") - expected).norm() < 0.1 * (gradients[:, 0] - expected).norm()
