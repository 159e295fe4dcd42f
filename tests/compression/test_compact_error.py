"""An error in four bits does what one in float32 does, in an eighth of the memory."""

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import EF14, CompactEF14, NoFeedback, RowColumn
from disttrain.compression.feedback.compact_error import COMPACT_ERROR
from disttrain.compression.row_column.compressor import RowColumnInTiles
from disttrain.strategies import ThinLinkConfig
from tests.compression.drive import begun, step
from tests.compression.small_stacks import entries_of
from tests.compression.vectors import gaussian

SHAPES = st.sampled_from([(64, 64), (37, 50), (300, 8), (6, 400), (3, 4, 40)])
REDUCERS = st.sampled_from(["gather", "two_phase"])
few = settings(max_examples=6)


def strategy_of(n, shape, feedback, reducer="gather", bits=2):
    return begun(n, [shape], RowColumn(bits=bits), feedback, reducer, dtype=torch.float32)


def gradients(steps, n, shape, seed):
    """Rows and columns differ in size by factors of up to a hundred."""
    rows, columns = shape[0], torch.Size(shape[1:]).numel()
    sizes = torch.logspace(-1, 1, rows)[:, None] * torch.logspace(-1, 1, columns)
    return (gaussian(steps, n, rows, columns, seed=seed, dtype=torch.float32) * sizes).flatten(2)


def errors_of(strategy):
    return entries_of(strategy)[COMPACT_ERROR]


def rounded(strategy, x, bits):
    [param] = strategy.layout.params
    result = torch.empty_like(x)
    for stack in strategy.mean.plan.stacks:
        coder = RowColumnInTiles(bits=bits).for_shape(stack.shape)
        stack.write({param.name: result}, coder.decode(coder.encode(stack.read({param.name: x})), stack.numel))
    return result


@few
@given(shape=SHAPES, n=st.integers(1, 4), decay=st.sampled_from([0.8, 1.0]), seed=st.integers(0, 2**32))
def test_it_is_the_plain_rule_with_a_rounded_error(shape, n, decay, seed):
    strategy = strategy_of(n, shape, CompactEF14(decay=decay))
    error = torch.zeros_like(strategy.x)
    for g in gradients(4, n, shape, seed):
        x = g + decay * error
        q = rounded(strategy, x, bits=2)
        error = rounded(strategy, x - q, bits=4)
        torch.testing.assert_close(step(strategy, g), q.mean(0))
        assert torch.equal(errors_of(strategy), error)


@few
@given(shape=SHAPES, reducer=REDUCERS, seed=st.integers(0, 2**32))
def test_the_means_add_up_to_the_gradients_far_better_than_without_feedback(shape, reducer, seed):
    g = gradients(1, 3, shape, seed)[0]

    def miss(feedback):
        strategy = strategy_of(3, shape, feedback, reducer)
        return (sum(step(strategy, g) for _ in range(30)) / 30 - g.mean(0)).norm()

    assert miss(CompactEF14(decay=1.0)) < 0.2 * miss(NoFeedback())


@few
@given(shape=SHAPES, reducer=REDUCERS, seed=st.integers(0, 2**32))
def test_the_gradients_are_left_alone_or_overwritten_by_the_same_mean(shape, reducer, seed):
    apart, in_place = (strategy_of(1, shape, CompactEF14(), reducer) for _ in range(2))
    for g in gradients(3, 1, shape, seed):
        before = g.clone()
        mean = step(apart, g)
        assert torch.equal(g, before)
        in_place.reduce_in_place(in_place.layout.params, [g])
        assert torch.equal(g[0], mean)


@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
def test_frozen_rows_stay_and_the_error_dies_away(reducer):
    shape = (64, 64)
    strategy = strategy_of(2, shape, CompactEF14(), reducer)
    for g in gradients(5, 2, shape, seed=0):
        g[:, :128] = 0
        assert not step(strategy, g)[:128].any()
    for _ in range(30):
        mean = step(strategy, torch.zeros_like(g))
    assert mean.abs().max() < 1e-6


@pytest.mark.parametrize(("reducer", "most"), [("gather", 0.52), ("two_phase", 0.65)])
def test_it_keeps_half_a_byte_for_each_parameter_and_a_server_for_its_part(reducer, most):
    strategy = strategy_of(4, (512, 512), CompactEF14(), reducer)
    assert 0.5 < sum(each[0].nbytes for each in strategy.local.values()) / 512**2 < most
    assert sum(each[0].nbytes for each in strategy_of(4, (512, 512), EF14()).local.values()) / 512**2 == pytest.approx(4, 1e-3)


def test_rounds_refuse_it():
    with pytest.raises(ValueError, match=r"only for the gradients of quantized and compressed: use ef14"):
        ThinLinkConfig(feedback=CompactEF14())
