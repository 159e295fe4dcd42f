"""Looking for a script's writes happens twice in every step, so it must not copy the weights."""

import pytest
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from disttrain.core.parameters import ParameterVector
from disttrain.driver.model_state.constraints import SUMMED_BLOCK_ENTRIES, block_sums


class Sums(TorchFunctionMode):
    """Notes the dtypes of terms and sums. If they differ, torch first converts all terms."""

    conversions = frozenset()

    def __torch_function__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if function is torch.Tensor.sum:
            self.conversions |= {(args[0].dtype, result.dtype)}
        return result


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_a_write_changes_the_sum_of_its_block_and_no_sum_needs_a_copy(dtype):
    d = 9 * SUMMED_BLOCK_ENTRIES + 1
    x = ParameterVector({"weight": nn.Parameter(torch.ones(d, dtype=dtype))}).x
    for place in (0, SUMMED_BLOCK_ENTRIES - 1, SUMMED_BLOCK_ENTRIES, d - 1):
        before = block_sums(x)
        x[0, place] = 2
        assert (block_sums(x) != before).nonzero().flatten().tolist() == [place // SUMMED_BLOCK_ENTRIES]
    with Sums() as sums:
        block_sums(x)
    assert sums.conversions == {(torch.int32, torch.int32)}
