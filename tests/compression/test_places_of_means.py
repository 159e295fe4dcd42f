"""An exchange computes in memory that it borrows. Its means must still arrive where the caller reads them, and nowhere else."""

from typing import Literal

import pytest
import torch

from disttrain.compression import EF14, EF21, EControl, Int8, NoFeedback, RowColumn
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.core.parameters import lay_out
from disttrain.worlds import StackedWorld
from tests.compression.drive import begun, step

SHAPES = [(8, 32), (8, 32), (5,), (5,), (64, 64)]


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("compressor", [Int8(), RowColumn(bits=4)], ids=lambda each: each.name)
@pytest.mark.parametrize("feedback", [NoFeedback(), EF14(), EF21(), EControl()], ids=lambda each: each.name)
def test_a_round_gets_the_means_of_stacked_parameters_in_its_vector(workers, compressor, feedback):
    layout, world = lay_out([(str(number), torch.empty(shape)) for number, shape in enumerate(SHAPES)]), StackedWorld(workers)
    mean = CompressedMean(CompressedMeanConfig(compressor=compressor, feedback=feedback))
    mean.begin(layout, world, torch.float32, torch.device("cpu"), seed=0, may_drop=False)
    deltas, into = torch.randn(workers, layout.d, generator=torch.Generator().manual_seed(0)), torch.zeros(1, layout.d)
    mean.exchange_update(world, layout.params, [param.flat(deltas) for param in layout.params], into=into)
    for param in layout.params:
        expected = param.flat(deltas).mean(0, keepdim=True)
        assert (param.flat(into) - expected).norm() < 0.2 * expected.norm(), param.name


class ReturnsItsState(EF21):
    name: Literal["returns_its_state"] = "returns_its_state"

    def commit(self, exchanged, old, new):
        super().commit(exchanged, old, new)
        return new["mean_estimate"]


@pytest.mark.parametrize("group_size", [1, 2])
def test_a_loss_scale_enters_no_state_that_a_users_rule_returns(group_size):
    gradients = torch.randn(3, 4, 64 * 64, generator=torch.Generator().manual_seed(0))

    def last_mean(scale):
        strategy = begun(4, [(64, 64)], RowColumn(), ReturnsItsState(), dtype=torch.float32, group_size=group_size)
        strategy.context.loss_scale = lambda: scale
        return [step(strategy, scale * each) for each in gradients][-1] / scale

    assert torch.equal(last_mean(1.0), last_mean(8.0))
