"""Options of torch's DDP mean under every strategy what they mean without one."""

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.errors import UserError
from disttrain.routes.ddp import without_the_first_broadcast
from tests.driver.loops import all_equal, attached, begun, flat, loss, results_of, slow_after, small_model, train
from tests.newer_torch import needs_torch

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


def trained_with(name, is_manual=False, **ddp_options):
    model, optimizer, exchange = begun(name, bucket_cap_mb=1e-4, **ddp_options)
    if is_manual:
        model.require_manual_backward_finalization = True
    for step in range(6):
        loss(model, step).backward()
        if is_manual:
            model.finalize_backward()
        optimizer.step()
        optimizer.zero_grad()
    return flat(exchange.finish())


def with_and_without_lazy_buckets():
    for name in ("ddp", "quantized", "compressed", "thin_link"):
        assert torch.equal(trained_with(name, lazy_bucket_allocation=True), trained_with(name)), name


@needs_torch("2.16", "lazy_bucket_allocation")
def test_lazy_buckets_change_nothing(results):
    results(with_and_without_lazy_buckets)


def finalized_by_the_loop():
    for name in ("ddp", "quantized", "compressed"):
        assert torch.equal(trained_with(name, is_manual=True), trained_with(name)), name
    with pytest.raises(UserError, match="remove that call and require_manual_backward_finalization"):
        trained_with("thin_link", is_manual=True)


@needs_torch("2.15", "finalize_backward")
def test_a_loop_may_finalize_backward_itself_if_gradients_are_exchanged(results):
    results(finalized_by_the_loop)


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
        model, optimizer, exchange = begun("thin_link", module, **without_the_first_broadcast())
        train(model, optimizer, range(4))
        module.cache, module.saved = torch.ones(length + rank), torch.full((1,), float(rank))
        exchange.finish()
    return len(module.cache), module.saved.tolist()


def test_buffers_that_are_not_saved_may_grow_differently(results):
    assert results(with_a_cache_that_grows) == [(4, [0.0]), (5, [0.0])]


def test_buffers_that_ddp_ignores_stay_each_workers_own(results):
    assert results(with_buffers_of_its_own) == [([0], [0.0]), ([1, 1], [0.0])]
