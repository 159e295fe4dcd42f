"""Groups that compress are like single workers: in their weights, and in the bytes that cross between them."""

import numpy as np
import pytest
import torch
from torch import nn

from disttrain.compression import QSGD, NoFeedback, PowerSGD
from disttrain.core.parameters import Layout, Unit
from disttrain.driver.attachment import attach
from disttrain.strategies import DiLoCoConfig, ThinLinkConfig
from disttrain.worlds import TorchWorld
from tests.strategies.local_updates.drive import begun, quadratic, start
from tests.strategies.trained import not_resumed_alike

LAYOUT = Layout((Unit("matrix", (12, 10), 0), Unit("vector", (8,), 120)), 128)
CONFIGS = {
    "signs": ThinLinkConfig(period=3),
    "fragments": ThinLinkConfig(period=4, fragments=4),
    "two phases": ThinLinkConfig(period=3, reducer="two_phase"),
    "drawn": DiLoCoConfig(period=3, compressor=QSGD(bits=4), feedback=NoFeedback()),
    "low rank": DiLoCoConfig(period=3, compressor=PowerSGD(rank=1)),
}


def in_groups(config, size=2):
    return config.model_copy(update={"group_size": size})


def result(config, work):
    size, gradient = config.group_size, quadratic(0, 3, 128)
    strategy = begun(config, 3 * size, start(0, 128), LAYOUT)
    strategy.work = work and torch.tensor(work, dtype=torch.float64).repeat_interleave(size)
    for step in range(11):
        strategy.before_step()
        own = [gradient(worker // size, step, x.numpy()) for worker, x in enumerate(strategy.x)]
        strategy.x -= 0.1 * torch.from_numpy(np.array(own))
        strategy.after_step()
    return strategy.finish()


@pytest.mark.parametrize("name", CONFIGS)
def test_a_group_ends_where_a_single_worker_does(name):
    assert torch.equal(result(in_groups(CONFIGS[name]), None), result(CONFIGS[name], None))


def test_a_group_counts_by_the_work_of_its_members():
    expected = result(CONFIGS["fragments"], [1, 2, 5])
    torch.testing.assert_close(result(in_groups(CONFIGS["fragments"]), [1, 2, 5]), expected, rtol=0, atol=1e-5)
    assert not torch.allclose(result(CONFIGS["fragments"], None), expected, atol=0.01)


def bytes_between_sites(world, group_size):
    """What this worker sends in three rounds on lanes that have members of another site, and its result."""
    sent, call = [], TorchWorld._call

    def counting(self, name, x, wire_bytes, primitive):
        sent.append(0 if "inside" in self.name else wire_bytes)
        return call(self, name, x, wire_bytes, primitive)

    torch.manual_seed(0)
    module, strategy = nn.Linear(300, 200), ThinLinkConfig(period=4, fragments=4, group_size=group_size).build()
    attach(module, strategy, world)
    TorchWorld._call = counting
    for _ in range(12):
        strategy.before_step()
        strategy.x.mul_(0.9 + 0.01 * (world.rank // group_size))
        strategy.after_step()
    strategy.settle()
    return sum(sent), strategy.finish()


def test_two_sites_of_two_workers_send_what_two_single_workers_do(workers):
    single, grouped = workers(2, bytes_between_sites, 1), workers(4, bytes_between_sites, 2)
    assert sum(sent for sent, _ in grouped) == sum(sent for sent, _ in single) > 2 * 3 * 300 * 200 / 8
    assert all(torch.equal(weights, single[0][1]) for _, weights in grouped)


@pytest.mark.slow
def test_rows_are_processes_and_resuming_is_bitwise(workers, parity):
    configs = {name: in_groups(config) for name, config in CONFIGS.items()}
    parity(*(configs[name].build for name in ("signs", "fragments", "two phases", "drawn")), sizes=(4,))
    assert workers(4, not_resumed_alike, configs, 14, (6, 7), timeout=300) == [[]] * 4
