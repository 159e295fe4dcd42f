"""A worker with twice the work counts as two equal ones, in every method of local updates, up to the end of the run."""

import pytest
import torch

from disttrain.strategies import strategies
from tests.strategies.local_updates.drive import begun, layout_of, local_step, quadratic

LAYOUT = layout_of({"0": 24, "1": 16})
METHODS = [
    {"name": "local_sgd"},
    {"name": "local_sgd", "compressor": {"name": "int8"}, "reducer": "gather"},
    {"name": "slowmo"},
    {"name": "diloco"},
    {"name": "streaming_diloco", "fragments": 2, "delay": 1},
    {"name": "co2"},
    {"name": "overlap_local_sgd"},
    {"name": "thin_link", "reducer": "gather"},
    {"name": "thin_link", "reducer": "gather", "fragments": 2, "outer_lr": 1.2},
]


def result(settings, workers, work):
    """Row r has the data of ``workers[r]``."""
    gradient = quadratic(0, 2, LAYOUT.d)
    strategy = begun(strategies[settings["name"]](period=4, **settings), len(workers), torch.zeros(LAYOUT.d), LAYOUT)
    strategy.work = work and torch.tensor(work, dtype=torch.float64)
    for step in range(1, 15):
        local_step(strategy, lambda row, step, x: gradient(workers[row], step, x), step)
    return strategy.finish()


@pytest.mark.parametrize("settings", METHODS, ids=lambda settings: settings["name"])
def test_twice_the_work_counts_as_two_workers(settings):
    weighted = result(settings, [0, 1], [48, 24])
    torch.testing.assert_close(weighted, result(settings, [0, 0, 1], None), rtol=0, atol=1e-5)
    assert (weighted - result(settings, [0, 1], None)).abs().max() > 1e-2
