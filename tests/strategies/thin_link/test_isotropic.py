"""IsoLoCo's outer step, against a singular value decomposition and torch's own SGD."""

import pytest
import torch
from hypothesis import given, strategies as st
from torch.utils.flop_counter import FlopCounterMode

from disttrain.compression import Identity
from disttrain.core.parameters import lay_out
from disttrain.strategies import ThinLinkConfig
from disttrain.strategies.local_updates.outer_step import isotropic, map_matrices_
from disttrain.strategies.thin_link.defaults import STRIP_WIDTH
from disttrain.worlds import StackedWorld
from tests.compression.vectors import SEEDS, gaussian


@given(st.integers(1, 12), st.integers(1, 12), SEEDS)
def test_singular_vectors_stay_and_values_come_near_their_mean(m, n, seed):
    left, _, right = torch.linalg.svd(gaussian(m, n, seed=seed), full_matrices=False)
    values = torch.logspace(0, -2, min(m, n), dtype=torch.float64)
    found = left.T @ isotropic(left * values @ right) @ right.T
    torch.testing.assert_close(found, found.diag().diag())
    assert (found.diag() / values.mean()).log2().abs().max() < 1  # Newton–Schulz leaves them between 0.7 and 1.2


def test_a_matrix_that_has_not_moved_stays():
    assert not isotropic(torch.zeros(3, 4)).any()


def in_strips(matrix, strip_width):
    mean = matrix.reshape(1, -1).clone()
    map_matrices_(isotropic, mean, lay_out([("matrix", matrix)], alignment=1), matrix.device, 2**20, strip_width)
    return mean.view(matrix.shape)


@pytest.mark.parametrize("heights", [[4, 4], [3, 2], [4, 4, 3]])
def test_strips_divide_the_smaller_side_and_each_is_isotropic(heights):
    matrix = gaussian(sum(heights), 13)
    expected = torch.cat([isotropic(strip) for strip in matrix.split(heights)])
    torch.testing.assert_close(in_strips(matrix, 4), expected)
    torch.testing.assert_close(in_strips(matrix.T, 4), expected.T)


@pytest.mark.parametrize("shape", [(4, 40), (40, 4), (4, 4), (1, 9)])
def test_a_matrix_no_wider_than_a_strip_keeps_its_bits(shape):
    assert torch.equal(in_strips(gaussian(*shape), 4), in_strips(gaussian(*shape), None))


def test_the_work_for_each_entry_does_not_grow_with_the_width():
    def operations(width):
        with FlopCounterMode(display=False) as counter:
            in_strips(gaussian(width, width), 8)
        return counter.get_total_flops() / width**2

    assert 0 < operations(128) <= operations(16)


@pytest.mark.parametrize(("settings", "strip_width"), [({}, STRIP_WIDTH), ({"isotropic": True}, None)])
def test_only_the_step_that_the_run_chooses_takes_strips(settings, strip_width):
    delta = gaussian(STRIP_WIDTH + 16, STRIP_WIDTH + 16)
    layout = lay_out([("first", delta), ("second", delta)])
    strategy = ThinLinkConfig(period=2, fragments=2, delay=0, compressor=Identity(), **settings).build()
    strategy.begin(delta.new_zeros(2, layout.d), layout, StackedWorld(2))
    strategy.register_optimizer(torch.optim.AdamW([torch.zeros(1)]))
    strategy.x -= delta.flatten().repeat(2)
    strategy.after_step()
    length = strategy.outer.lr * (1 + strategy.outer.momentum)
    torch.testing.assert_close(layout.params[1].of(strategy.anchor[0]), -length * in_strips(delta, strip_width))


@pytest.mark.parametrize("delay", [0, 1, 2])
def test_the_anchor_makes_nesterov_steps_and_workers_keep_their_own_progress(delay):
    layout = lay_out([("matrix", torch.empty(4, 8)), ("vector", torch.empty(16))], alignment=16)
    settings = {"isotropic": True, "outer_lr": 1.8, "outer_momentum": 0.5}
    strategy = ThinLinkConfig(period=2, delay=delay, compressor=Identity(), **settings).build()
    strategy.begin(torch.zeros(3, 48, dtype=torch.float64), layout, StackedWorld(3))
    expected = torch.zeros(48, dtype=torch.float64)
    outer = torch.optim.SGD([expected], lr=1.8, momentum=0.5, nesterov=True)
    for moves in gaussian(5, 2, 3, 48):  # rounds, steps, workers, entries
        for move in moves:
            strategy.x -= move
            strategy.after_step()
        mean = moves.sum(0).mean(0)
        expected.grad = torch.cat([isotropic(mean[:32].view(4, 8)).flatten(), mean[32:]])
        outer.step()
    torch.testing.assert_close(strategy.finish()[0], expected)


@pytest.mark.parametrize(("lr", "momentum"), [(1.0, 0.0), (2.1, 0.0), (1.4, 0.5), (1.6, 0.5), (1.3, 0.8), (1.8, 0.8)])
def test_there_is_a_warning_exactly_if_workers_that_reach_the_minimum_drive_the_anchor_away(lr, momentum):
    strategy = ThinLinkConfig(period=2, delay=1, compressor=Identity(), outer_lr=lr, outer_momentum=momentum).build()
    strategy.begin(torch.ones(2, 16), lay_out([("vector", torch.empty(16))], alignment=16), StackedWorld(2))
    for _ in range(60):
        strategy.x.zero_()
        strategy.after_step()
    assert bool(strategy.warning) == bool(strategy.anchor.abs().max() > 1)
