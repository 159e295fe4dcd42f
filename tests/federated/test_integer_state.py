"""Integer tensors pass through vectors of floats exactly, and are merged without a mean."""

from typing import get_args

import pytest
import torch

from disttrain.federated.integer_state import voted
from disttrain.federated.model_layout import IntegerName, ModelLayout, TensorEntry


@pytest.mark.parametrize("name", get_args(IntegerName))
def test_float32_holds_every_integer_exactly(name):
    dtype = getattr(torch, name)
    values = [False, True] if dtype == torch.bool else [torch.iinfo(dtype).min, torch.iinfo(dtype).max]
    tensor = torch.tensor([values, values[::-1]], dtype=dtype).T
    entry = TensorEntry(name="table", shape=(2, 2), integer=name)
    part = entry.encoded(tensor, torch.float32)
    assert len(part) == entry.size
    assert entry.decoded(part).dtype == dtype
    assert entry.decoded(part).tolist() == tensor.tolist()


@pytest.mark.parametrize(
    ("rows", "weights", "expected"),
    [
        ([[0, 0, 1], [1, 0, 1]], [99, 1], [1, 0, 1]),  # one small client sets the flag
        ([[1, 2, 3], [0, 4, 5], [0, 4, 5]], [3, 2, 2], [1, 4, 5]),  # equal tables add up their weights
        ([[0, 2, 3], [0, 4, 5]], [1, 1], [0, 2, 3]),
        ([[1, 2, 3], [0, 0, 1]], [0, 1], [0, 0, 1]),  # a refused client has no vote
    ],
)
def test_each_tensor_is_that_of_the_most_rows_among_the_clients_that_have_changed_it(rows, weights, expected):
    entries = [TensorEntry(name="flag", shape=(), integer="bool"), TensorEntry(name="table", shape=(2,), integer="uint8")]
    assert voted(entries, torch.tensor([0.0, 0, 1]), list(torch.tensor(rows).float()), weights).tolist() == expected


def test_a_layout_with_integers_before_floats_is_refused():
    statistics = TensorEntry(name="flag", shape=(), integer="bool"), TensorEntry(name="mean", shape=())
    with pytest.raises(ValueError, match="before floats"):
        ModelLayout(shared=(TensorEntry(name="x", shape=(1,)),), statistics=statistics)
