"""The manual's formula for four bits, run as it stands on the page, gives what ``quantized`` gives."""

import pytest
import torch

from disttrain.compression.row_column import kernels
from disttrain.compression.row_column.compressor import RowColumnInTiles
from disttrain.strategies import QuantizedConfig
from tests.compression.small_stacks import begun, mean_of
from tests.manual.blocks import block_with

HEIGHT = 128
WIDTH = 256


@pytest.fixture(params=["kernels", "torch"])
def formula(request, monkeypatch):
    if request.param == "torch":
        monkeypatch.setattr(kernels, "library", lambda: None)
    names = {}
    exec(block_with("algorithms.md", "def quantize(").text, names)
    return names["quantize"]


def gradient(rows, columns, seed):
    """Returns a matrix whose rows and columns have very different sizes, and whose tails reach beyond the outermost levels."""
    generator = torch.Generator().manual_seed(seed)
    entries, of_rows, of_columns = (torch.randn(shape, generator=generator) for shape in ((rows, columns), (rows, 1), (columns,)))
    return entries * (2 * of_rows).exp() * of_columns.exp()


def assert_equal_rows(result, expected):
    """Sums in another order may move a number that lies on a border to the other level, which changes its row."""
    assert (result == expected).all(dim=1).float().mean() >= 0.97
    assert (result - expected).norm() < 0.01 * expected.norm()


@pytest.mark.parametrize("shape", [(HEIGHT, WIDTH), (64, 32)])
def test_a_tile_decodes_to_the_numbers_of_the_formula(formula, shape):
    tile = gradient(*shape, seed=0)
    compressor = RowColumnInTiles(bits=4).for_shape((1, *shape))
    decoded = compressor.decode(compressor.encode(tile.flatten()), tile.numel())
    assert_equal_rows(decoded.view(shape), formula(tile))


def test_two_workers_get_the_mean_of_the_formula_for_each_tile(formula):
    shape = (4 * HEIGHT, 2 * WIDTH)
    gradients = torch.stack([gradient(*shape, seed) for seed in (1, 2)])
    strategy = begun(QuantizedConfig(), [shape], workers=2, entries=2**22)
    mean = mean_of(strategy, gradients.flatten(1)).view(shape)
    for top in range(0, shape[0], HEIGHT):
        for left in range(0, shape[1], WIDTH):
            tile = (slice(top, top + HEIGHT), slice(left, left + WIDTH))
            assert_equal_rows(mean[tile], (formula(gradients[0][tile]) + formula(gradients[1][tile])) / 2)
    assert 8 * strategy.world.traffic.wire_bytes / mean.numel() == pytest.approx(4.125, abs=0.001)


def test_normal_entries_lose_about_a_hundredth_of_their_squared_norm(formula):
    tile = torch.randn(HEIGHT, WIDTH, generator=torch.Generator().manual_seed(3))
    assert (formula(tile) - tile).square().sum() / tile.square().sum() == pytest.approx(0.011, abs=0.002)
