"""Loops drawn from what the pages allow: under ddp they end as under torch's DDP, and otherwise with one model and true bytes."""

from contextlib import nullcontext
from typing import NamedTuple

import torch
import torch.distributed as dist
from hypothesis import HealthCheck, example, given, settings, strategies as st
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler, swa_utils

import disttrain
from tests.driver.loops import all_equal, flat, results_of
from tests.sockets import bytes_sent, bytes_sent_at_the_end

STEPS, WIDTH = 10, 128
STRATEGIES = {
    "ddp_cast": {},
    "compressed": {},
    "co2": {"period": 4},
    "thin_link": {"period": 4},
    "diloco": {"period": 4, "warmup_steps": 3},
    "dpsgd": {},
}
HEADERS = 2000
"""Bytes in a step for gloo's own headers. One exchange of all gradients has more than 100,000."""


class Loop(NamedTuple):
    accumulates: str | None = None
    clips: str | None = None
    writes: str | None = None
    when: tuple[int, ...] = ()
    average: str | None = None
    scheduler: str | None = None
    has_two_optimizers: bool = False
    has_a_codebook: bool = False
    leaves_a_part_unused: bool = False
    sets_to_none: bool = True


loops = st.builds(
    Loop,
    accumulates=st.sampled_from([None, "no_sync", "switch", "every pass"]),
    clips=st.sampled_from([None, "norm", "value"]),
    writes=st.sampled_from([None, "load_state_dict", "state_dict", "state_dict's data", "parameters", "clamp"]),
    when=st.sets(st.sampled_from([0, 4, 5, STEPS]), min_size=1).map(sorted).map(tuple),
    average=st.sampled_from([None, "AveragedModel", "state_dict"]),
    scheduler=st.sampled_from([None, "cosine", "one cycle"]),
    has_two_optimizers=st.booleans(),
    has_a_codebook=st.booleans(),
    leaves_a_part_unused=st.booleans(),
    sets_to_none=st.booleans(),
)
EVERYTHING = Loop("switch", "norm", "state_dict", (0, 4, STEPS), "AveragedModel", "one cycle", True, True, True, False)


class Model(nn.Module):
    def __init__(self, seed, has_a_codebook):
        super().__init__()
        torch.manual_seed(seed)
        self.body, self.head, self.expert = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.register_buffer("code", torch.zeros(WIDTH) if has_a_codebook else None)

    def forward(self, x, uses_the_expert):
        if self.code is not None:
            self.code.data.lerp_(x.mean(0), 0.5)
            x = x - self.code
        x = self.body(x).tanh()
        return self.head(x + self.expert(x) if uses_the_expert else x)


@torch.no_grad()
def write(module, how, other):
    if how == "load_state_dict":
        module.load_state_dict(other.state_dict())
    elif how == "parameters":
        for own, theirs in zip(module.parameters(), other.parameters(), strict=True):
            own.copy_(theirs)
    elif how == "clamp":
        module.head.weight.clamp_(-0.08, 0.08)
    else:
        for name, own in module.state_dict().items():
            (own if how == "state_dict" else own.data).copy_(other.state_dict()[name])


def optimizers_of(module, loop):
    if not loop.has_two_optimizers:
        return [torch.optim.AdamW(module.parameters(), 1e-2)]
    matrices, others = ([p for p in module.parameters() if p.ndim == ndim] for ndim in (2, 1))
    return [torch.optim.SGD(matrices, 0.1, momentum=0.9), torch.optim.AdamW(others, 1e-2)]


def scheduler_of(optimizer, loop):
    if loop.scheduler == "cosine":
        return lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    return lr_scheduler.OneCycleLR(optimizer, 1e-2, total_steps=STEPS + 1)


def backward(model, loop, step):
    passes = 3 if loop.accumulates else 1
    for number in range(passes):
        is_last = number == passes - 1
        if loop.accumulates == "switch":
            model.require_backward_grad_sync = is_last
        x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + 10 * number + dist.get_rank()))
        with model.no_sync() if loop.accumulates == "no_sync" and not is_last else nullcontext():
            is_used = not loop.leaves_a_part_unused or step % 4 < 1 + dist.get_rank()
            ((model(x, is_used) - x).square().mean() / passes).backward()
    if loop.clips:
        (nn.utils.clip_grad_norm_ if loop.clips == "norm" else nn.utils.clip_grad_value_)(model.parameters(), 0.01)


def trained(loop, strategy):
    module, other = Model(0, loop.has_a_codebook), Model(1, loop.has_a_codebook)
    average = swa_utils.AveragedModel(module)
    model = DistributedDataParallel(module, find_unused_parameters=loop.leaves_a_part_unused)
    optimizers = optimizers_of(module, loop)
    schedulers = [scheduler_of(each, loop) for each in optimizers if loop.scheduler]
    exchange = strategy and disttrain.attach(model, optimizers, strategy, steps=STEPS, **STRATEGIES.get(strategy, {}))
    dist.barrier()
    sent, told = bytes_sent(), exchange.traffic.wire_bytes if exchange else 0
    for step in range(STEPS + 1):
        if loop.writes and (step in loop.when or loop.writes == "clamp"):
            write(module, loop.writes, other)
        if step == STEPS:
            break
        backward(model, loop, step)
        for each in (*optimizers, *schedulers):
            each.step()
        model.zero_grad(loop.sets_to_none)
        if loop.average == "AveragedModel":
            average.update_parameters(module)
        for name, weights in module.state_dict().items() if loop.average == "state_dict" else ():
            average.module.state_dict()[name].lerp_(weights, 0.1)
    if exchange:
        exchange.finish()
        told = exchange.traffic.wire_bytes - told
    dist.barrier()
    found = {"weights": flat(module), "average": flat(average), "other": flat(other), "code": module.code}
    return found | {
        "sent": bytes_sent_at_the_end() - sent,
        "told": told,
        "largest": float(module.head.weight.detach().abs().max()),
    }


def assert_true_bytes(worker):
    assert worker["told"] <= worker["sent"] <= 1.03 * worker["told"] + HEADERS * STEPS


results = results_of(2)


@settings(max_examples=60, suppress_health_check=list(HealthCheck))
@given(loop=loops, strategy=st.sampled_from(sorted(STRATEGIES)))
@example(loop=EVERYTHING, strategy="thin_link")
@example(loop=EVERYTHING._replace(accumulates="every pass", when=(0, 5), writes="state_dict's data"), strategy="dpsgd")
def test_a_loop_ends_as_under_torchs_ddp_or_with_one_model_and_the_bytes_told_are_sent(results, loop, strategy):
    theirs, ours = results(trained, loop, None), results(trained, loop, "ddp")
    for worker in ours:
        assert all_equal([worker["weights"], theirs[0]["weights"]])
        assert all_equal([worker["average"], theirs[0]["average"]])
        assert not loop.has_a_codebook or torch.equal(worker["code"], theirs[0]["code"])
        assert_true_bytes(worker)

    workers = results(trained, loop, strategy)
    for name in ("weights", "average", "code"):
        assert workers[0][name] is None or all_equal(worker[name] for worker in workers), name
    for worker in workers:
        assert_true_bytes(worker)
        if loop.writes == "clamp":
            assert worker["largest"] <= 0.08
        elif loop.writes and STEPS in loop.when:
            assert torch.equal(worker["weights"], worker["other"])
