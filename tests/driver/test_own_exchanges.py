"""What a script's DDP or optimizer would send by itself is counted, or refused with the fix."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from tests.driver.loops import adamw, all_equal, flat, logged, loss, results_of, small_model, train
from tests.sockets import bytes_sent, bytes_sent_at_the_end

results = results_of(2)


class Averaging(torch.optim.SGD):
    """Sends each parameter in every step, in each of the ways that distributed optimizers use."""

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            whole = parameter.add_(parameter.grad, alpha=-0.01).view(-1)
            part = torch.empty(len(whole) // 2)
            dist.all_to_all_single(torch.empty_like(whole), whole)
            dist.reduce_scatter(part, list(whole.chunk(2)))
            dist.all_gather(list(whole.chunk(2)), part / 2)
            swap = [dist.P2POp(dist.irecv, part, 1 - dist.get_rank()), dist.P2POp(dist.isend, part + 0, 1 - dist.get_rank())]
            for work in dist.batch_isend_irecv(swap):
                work.wait()


class Unseen(torch.optim.SGD):
    """Holds torch's function itself, as after ``from torch.distributed import all_reduce``."""

    all_reduce = staticmethod(dist.all_reduce)

    def step(self):
        self.all_reduce(torch.zeros(500_000))


def with_an_optimizer(kind, name):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(8, 16384, bias=False), nn.Linear(16384, 4, bias=False)))
    kinds = {"zero": partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.AdamW), "own": Averaging, "unseen": Unseen}
    optimizer = kinds[kind](model.parameters())
    with logged() as said:
        try:
            exchange = name and disttrain.attach(model, optimizer, name)
        except UserError as error:
            return str(error)
        dist.barrier()
        sent = bytes_sent()
        train(model, optimizer, range(4))
        if exchange:
            exchange.finish()
    dist.barrier()
    return flat(model), exchange and (bytes_sent_at_the_end() - sent) / exchange.traffic.wire_bytes, said


def test_zero_works_where_gradients_are_averaged_and_its_bytes_are_counted(results):
    ours = results(with_an_optimizer, "zero", "ddp")
    assert all_equal(weights for weights, *_ in ours + results(with_an_optimizer, "zero", None))
    assert [ratio for _, ratio, _ in ours] == pytest.approx([1, 1], rel=0.03)


def test_zero_is_refused_where_workers_train_apart(results):
    assert all("give each worker a plain optimizer" in said for said in results(with_an_optimizer, "zero", "co2"))


def test_another_optimizer_that_sends_is_counted_and_named(results):
    _, ratio, said = results(with_an_optimizer, "own", "co2")[0]
    assert ratio == pytest.approx(1, rel=0.03)
    assert sum("Averaging exchanges tensors in its step" in line for line in said) == 1


def test_an_optimizer_that_has_imported_torchs_function_is_counted(results):
    assert [ratio for _, ratio, _ in results(with_an_optimizer, "unseen", "ddp")] == pytest.approx([1, 1], rel=0.03)


def with_a_hook(name):
    model = DistributedDataParallel(small_model())
    model.register_comm_hook(None, fp16_compress_hook)
    optimizer = adamw(model.parameters())
    with logged() as said:
        try:
            exchange = disttrain.attach(model, optimizer, name)
        except UserError as error:
            return f"refused: {error}"
    train(model, optimizer, range(3))
    exchange.finish()
    return "\n".join(said)


def test_a_hook_of_the_scripts_own_is_refused_or_said_to_be_idle(results):
    assert all(said.startswith("refused") and "fp16_compress_hook" in said for said in results(with_a_hook, "ddp"))
    for name in ("co2", "auto"):
        assert "fp16_compress_hook is never called" in results(with_a_hook, name)[0]


def past_the_hooks():
    model = DistributedDataParallel(small_model())
    optimizer = adamw(model.parameters())
    exchange = disttrain.attach(model, optimizer, "co2")
    model.require_backward_grad_sync = True
    loss(model.forward, 0).backward()
    with pytest.raises(UserError, match=r"call model\(\.\.\.\) and not model\.forward"):
        optimizer.step()
    return flat(exchange.finish())


def test_an_exchange_that_could_not_be_prevented_is_refused(results):
    assert all_equal(results(past_the_hooks))
