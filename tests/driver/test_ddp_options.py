"""Options of torch's DDP mean under every strategy what they mean without one."""

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from tests.driver.loops import all_equal, attached, begun, flat, results_of, slow_after, small_model, train

CASES = {"thin_link": {}, "dpsgd": {}, "diloco": {"warmup_steps": 2}, "ddp": {}, "compressed": {}}


def trained(name, static_graph):
    model, optimizer, _ = begun(None, static_graph=static_graph)
    exchange = attached(model, optimizer, name, **CASES[name])
    train(model, optimizer, range(9))
    return flat(exchange.finish())


results = results_of(2)


@pytest.mark.parametrize("name", slow_after(1, CASES))
def test_a_static_graph_changes_nothing(results, name):
    assert all_equal(results(trained, name, True) + results(trained, name, False))


def with_buffers_of_its_own():
    module, rank = small_model(), dist.get_rank()
    module.register_buffer("own", torch.full((1 + rank,), rank))
    module.register_buffer("common", torch.zeros(1))
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["own"])
    model, optimizer, exchange = begun("thin_link", module)
    train(model, optimizer, range(5))
    module.common += rank
    exchange.finish()
    return module.own.tolist(), module.common.tolist()


def with_a_cache_that_grows():
    rank, module = dist.get_rank(), small_model()
    module.register_buffer("cache", torch.zeros(1), persistent=False)
    module.register_buffer("saved", torch.zeros(1))
    for length in (2, 4):  # the second start finds what the first has left
        model, optimizer, exchange = begun("thin_link", module, init_sync=False)
        train(model, optimizer, range(4))
        module.cache, module.saved = torch.ones(length + rank), torch.full((1,), float(rank))
        exchange.finish()
    return len(module.cache), module.saved.tolist()


def test_buffers_that_are_not_saved_may_grow_differently(results):
    assert results(with_a_cache_that_grows) == [(4, [0.0]), (5, [0.0])]


def test_buffers_that_ddp_ignores_stay_each_workers_own(results):
    assert results(with_buffers_of_its_own) == [([0], [0.0]), ([1, 1], [0.0])]
