"""A loop that accumulates without ``no_sync()`` is told so once. Other loops with several passes are not."""

from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import disttrain
from tests.driver.loops import logged, loss, results_of, small_model

results = results_of(2)


def by_hand(model, optimizer):
    """Raises no version, and leaves zeros."""
    for parameter in model.parameters():
        parameter.data -= 0.01 * parameter.grad
        parameter.grad.data.zero_()


def usual(model, optimizer):
    optimizer.step()
    optimizer.zero_grad()


def warnings_of(door, passes, syncs, step=usual, between=lambda model: None, name="quantized", **options):
    model = DistributedDataParallel(small_model(), **options)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)
    if door == "attach":
        disttrain.attach(model, optimizer, name)
    else:
        model.register_comm_hook(disttrain.CommHookState(model, name), disttrain.comm_hook)
    with logged() as said:
        for number in range(6):
            for count in range(1, passes(number) + 1):
                with nullcontext() if syncs(count) else model.no_sync():
                    loss(model, number).backward()
                if count < passes(number):
                    between(model)
            step(model, optimizer)
    return sum("model.no_sync()" in line for line in said)


def loops(door):
    once = int(dist.get_rank() == 0)

    def always(_):
        return True

    for views in (False, True):
        options = {"gradient_as_bucket_view": views}
        assert warnings_of(door, lambda _: 3, always, **options) == once
        assert warnings_of(door, lambda step: 2 if step == 5 else 1, always, **options) == once  # it begins to accumulate late
        assert warnings_of(door, lambda _: 3, lambda count: count != 2, **options) == once
        assert warnings_of(door, lambda _: 2, always, by_hand, **options) == once

        assert warnings_of(door, lambda _: 3, lambda count: count == 3, **options) == 0
        assert warnings_of(door, lambda _: 1, always, by_hand, **options) == 0
        assert warnings_of(door, lambda _: 3, lambda count: count == 3, by_hand, **options) == 0
        assert warnings_of(door, lambda _: 2, always, between=lambda model: model.zero_grad(), **options) == 0  # as SAM does
        assert warnings_of(door, lambda _: 2, always, between=lambda model: model.zero_grad(False), **options) == 0
    assert warnings_of(door, lambda _: 3, always, name="ddp") == 0  # it is exact


def test_attach_names_the_cure_once_and_only_if_a_sum_is_exchanged_again(results):
    results(loops, "attach")


def test_so_does_the_hook_which_sees_no_optimizer(results):
    results(loops, "hook")
