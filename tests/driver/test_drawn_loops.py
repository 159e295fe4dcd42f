"""Loops drawn from what the pages allow: under ddp they end as under torch's DDP, and otherwise with one model and true bytes.

Under a delay, a loop keeps its meaning, or is refused for a reason that it has given.
"""

import copy
from contextlib import nullcontext
from typing import NamedTuple
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from hypothesis import HealthCheck, Phase, example, given, settings, strategies as st
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler, swa_utils

import disttrain
from disttrain.core.complex_pairs import as_reals
from tests.driver.loops import all_equal, results_of
from tests.kit import WorkerFailed
from tests.sockets import bytes_sent, bytes_sent_at_the_end

STEPS, WIDTH = 10, 128
STRATEGIES = {
    "ddp_cast": {},
    "compressed": {},
    "co2": {"period": 4},
    "thin_link": {"period": 4},
    "diloco": {"period": 4, "warmup_steps": 3},
    "dpsgd": {},
    "quantized": {},
}
DELAYED = {"delay": 1, "delay_after": 3}
SPIKE = 1e4
CONSTRAINTS = ("clamp", "mask")
"""The writes that a loop makes after every step."""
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
    codebook: str | None = None
    """How the model changes its buffers."""
    leaves_a_part_unused: bool = False
    sets_to_none: bool = True
    is_permuted: bool = False
    dtype: torch.dtype = torch.float32
    """That of the mixing layer. The others have float32."""
    writes_in_forward: str | None = None
    alternates: bool = False
    """Whether each of two optimizers has a backward pass of its own."""
    spikes: tuple[int, ...] = ()
    """The steps in which worker 1 has a spike, and which the loop skips by their norm."""
    agrees_on_the_norm: bool = False
    after_the_first_pass: str | None = None
    """What an accumulating loop does to its gradients then."""
    has_bucket_views: bool = False
    renews_in: int | None = None
    """The step from which a new optimizer trains all parameters."""
    saves_in: int | None = None
    """The step before which the loop saves all states, and loads them again."""


loops = st.builds(
    Loop,
    accumulates=st.sampled_from([None, "no_sync", "switch", "every pass"]),
    clips=st.sampled_from([None, "norm", "value"]),
    writes=st.sampled_from([None, "load_state_dict", "state_dict", "state_dict's data", "parameters", *CONSTRAINTS]),
    when=st.sets(st.sampled_from([0, 4, 5, STEPS]), min_size=1).map(sorted).map(tuple),
    average=st.sampled_from([None, "AveragedModel", "state_dict"]),
    scheduler=st.sampled_from([None, "cosine", "one cycle"]),
    has_two_optimizers=st.booleans(),
    codebook=st.sampled_from([None, "in place", "assigned", "in one worker"]),
    leaves_a_part_unused=st.booleans(),
    sets_to_none=st.booleans(),
    is_permuted=st.booleans(),
    dtype=st.sampled_from([torch.float32, torch.float64, torch.bfloat16, torch.complex64]),
    writes_in_forward=st.sampled_from([None, "always", "later"]),
    alternates=st.booleans(),
    spikes=st.sampled_from([(), (), (1,), (6, 7), (STEPS - 1,)]),
    agrees_on_the_norm=st.booleans(),
    after_the_first_pass=st.sampled_from([None, None, "discards", "discards in one worker", "halves"]),
    has_bucket_views=st.booleans(),
    renews_in=st.sampled_from([None, None, 4, 5]),
    saves_in=st.sampled_from([None, None, 2, 5, 8]),
)
EVERYTHING = Loop("switch", "norm", "state_dict", (0, 4, STEPS), "AveragedModel", "one cycle", True, "in place", True, False)
IN_STAGES = Loop(writes="mask", average="AveragedModel", codebook="assigned", renews_in=5, saves_in=8)
UNUSUAL = Loop(is_permuted=True, dtype=torch.complex64, writes_in_forward="always", spikes=(6, 7), agrees_on_the_norm=True)


class Model(nn.Module):
    def __init__(self, seed, loop):
        super().__init__()
        torch.manual_seed(seed)
        self.body, self.head, self.expert = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.mixing = nn.Parameter(torch.randn(4, 4, 2, 4, dtype=loop.dtype) / 4)
        self.direction = nn.Parameter(torch.randn(WIDTH))
        self.register_buffer("code", torch.zeros(WIDTH) if loop.codebook else None)
        self.register_buffer("uses", torch.zeros(WIDTH, dtype=torch.int64) if loop.codebook else None)
        self.codebook = loop.codebook
        if loop.is_permuted:
            self.mixing.data = self.mixing.data.to(memory_format=torch.channels_last)
            self.head.weight.data = self.head.weight.data.T.contiguous().T

    def forward(self, x, uses_the_expert, normalises):
        if normalises:
            self.direction.data.div_(self.direction.data.norm())
        if self.codebook == "assigned":
            self.code, self.uses = self.code.lerp(x.mean(0), 0.5), self.uses + (x[0] > 0)
        elif self.codebook == "in place" or (self.codebook and dist.get_rank() == 1):
            self.code.data.lerp_(x.mean(0), 0.5)
            self.uses.add_(x[0] > 0)
        if self.codebook:
            x = x - self.code
        x = self.body(x + self.direction).tanh() * (1 + self.mixing.flatten()).abs().float()
        return self.head(x + self.expert(x) if uses_the_expert else x)


def flat(module):
    return torch.cat([as_reals(each.detach()).flatten().double() for each in module.parameters()])


@torch.no_grad()
def write(module, how, other):
    if how == "load_state_dict":
        module.load_state_dict(other.state_dict())
    elif how == "parameters":
        for own, theirs in zip(module.parameters(), other.parameters(), strict=True):
            own.copy_(theirs)
    elif how == "clamp":
        module.head.weight.clamp_(-0.08, 0.08)
    elif how == "mask":
        module.body.weight[::2] = 0
    else:
        for name, own in module.state_dict().items():
            (own if how == "state_dict" else own.data).copy_(other.state_dict()[name])


def optimizers_of(module, loop):
    if not loop.has_two_optimizers:
        return [torch.optim.AdamW(module.parameters(), 1e-2)]
    matrices = [each for each in module.parameters() if each.ndim == 2]
    others = [each for each in module.parameters() if each.ndim != 2]
    return [torch.optim.SGD(matrices, 0.1, momentum=0.9), torch.optim.AdamW(others, 1e-2)]


def scheduler_of(optimizer, loop):
    if loop.scheduler == "cosine":
        return lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    return lr_scheduler.OneCycleLR(optimizer, 1e-2, total_steps=STEPS + 1)


def change_the_gradients(model, loop):
    if loop.after_the_first_pass == "halves":
        torch._foreach_mul_([each.grad for each in model.parameters() if each.grad is not None], 0.5)
    elif loop.after_the_first_pass == "discards" or (loop.after_the_first_pass and dist.get_rank() == 1):
        model.zero_grad(set_to_none=False)


def backward(model, loop, step):
    passes = 3 if loop.accumulates else 1
    for number in range(passes):
        is_last = number == passes - 1
        if loop.accumulates == "switch":
            model.require_backward_grad_sync = is_last
        x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + 10 * number + dist.get_rank()))
        with model.no_sync() if loop.accumulates == "no_sync" and not is_last else nullcontext():
            is_used = not loop.leaves_a_part_unused or step % 4 < 1 + dist.get_rank()
            normalises = loop.writes_in_forward == "always" or (loop.writes_in_forward == "later" and step == 5)
            factor = SPIKE if step in loop.spikes and dist.get_rank() == 1 else 1
            ((model(x, is_used, normalises) - x).square().mean() * factor / passes).backward()
        if number == 0 and not is_last:
            change_the_gradients(model, loop)
    norm = nn.utils.get_total_norm([each.grad for each in model.parameters() if each.grad is not None]).float()
    if loop.clips == "norm":
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
    elif loop.clips:
        nn.utils.clip_grad_value_([each for each in model.parameters() if not each.is_complex()], 0.01)
    if loop.spikes and loop.agrees_on_the_norm:
        dist.all_reduce(norm)
    return float(norm)


def make_a_step(model, optimizers, schedulers, loop, step):
    is_spike = backward(model, loop, step) > SPIKE / 100
    for optimizer in () if is_spike else optimizers:
        if loop.alternates and optimizer is not optimizers[0]:
            optimizer.zero_grad(loop.sets_to_none)
            backward(model, loop._replace(spikes=()), step)
        optimizer.step()
    for scheduler in () if is_spike else schedulers:
        scheduler.step()
    if loop.spikes:
        dist.all_reduce(torch.ones(1))  # as for a log
    model.zero_grad(loop.sets_to_none)


def save_and_load(module, optimizers, exchange):
    owners = [module, *optimizers, *filter(None, [exchange])]
    for owner, state in zip(owners, copy.deepcopy([owner.state_dict() for owner in owners]), strict=True):
        owner.load_state_dict(state)


def trained(loop, strategy, is_delayed=False):
    module, other = Model(0, loop), Model(1, loop)
    average = swa_utils.AveragedModel(module)
    options = {"find_unused_parameters": loop.leaves_a_part_unused, "gradient_as_bucket_view": loop.has_bucket_views}
    model = DistributedDataParallel(module, **options)
    optimizers = optimizers_of(module, loop)
    schedulers = [scheduler_of(each, loop) for each in optimizers if loop.scheduler]
    settings = DELAYED if is_delayed else STRATEGIES.get(strategy, {})
    exchange = strategy and disttrain.attach(model, optimizers, strategy, steps=STEPS, **settings)
    dist.barrier()
    sent, told = bytes_sent(), exchange.traffic.wire_bytes if exchange else 0
    after_steps, buffers = [], []
    for step in range(STEPS + 1):
        if loop.writes and (step in loop.when or loop.writes in CONSTRAINTS):
            write(module, loop.writes, other)
        if step == STEPS:
            break
        if step == loop.renews_in:
            optimizers, schedulers = [torch.optim.AdamW(module.parameters(), 5e-3)], []
        if step == loop.saves_in and not (step == loop.renews_in or loop.spikes):
            save_and_load(module, optimizers, exchange)
        make_a_step(model, optimizers, schedulers, loop, step)
        if loop.average == "AveragedModel":
            average.update_parameters(module)
        for name, weights in module.state_dict().items() if loop.average == "state_dict" else ():
            if name != "uses":
                average.module.state_dict()[name].lerp_(weights, 0.1)
        if step not in loop.spikes:
            after_steps.append(flat(module))
            buffers.append(torch.cat([torch.zeros(1), *module.buffers()]))
    saved = flat(module)
    if exchange:
        exchange.finish()
        told = exchange.traffic.wire_bytes - told
    dist.barrier()
    return {
        "weights": flat(module),
        "after_steps": torch.stack(after_steps),
        "average": flat(average),
        "other": flat(other),
        "code": module.code,
        "buffers": torch.stack(buffers),
        "saved": saved,
        "steps": exchange and exchange.step,
        "pruned": float(module.body.weight.detach()[::2].abs().max()),
        "sent": bytes_sent_at_the_end() - sent,
        "told": told,
        "largest": float(module.head.weight.detach().abs().max()),
        "length": float(module.direction.detach().norm()),
        "keeps_its_format": module.mixing.stride() == other.mixing.stride(),
    }


def assert_true_bytes(worker):
    assert worker["told"] <= worker["sent"] <= 1.03 * worker["told"] + HEADERS * STEPS


results = results_of(2)
DRAWING = settings(max_examples=60, suppress_health_check=list(HealthCheck), phases=[Phase.explicit, Phase.generate])
"""Shrinking would take many minutes, because each failure costs new processes."""


@DRAWING
@given(loop=loops, strategy=st.sampled_from(sorted(STRATEGIES)))
@example(loop=EVERYTHING, strategy="thin_link")
@example(loop=EVERYTHING._replace(accumulates="every pass", when=(0, 5), writes="state_dict's data"), strategy="dpsgd")
@example(loop=UNUSUAL, strategy="quantized")
@example(loop=UNUSUAL._replace(accumulates="every pass", after_the_first_pass="discards in one worker"), strategy="quantized")
@example(loop=UNUSUAL, strategy="co2")
@example(loop=IN_STAGES, strategy="co2")
@example(loop=IN_STAGES._replace(codebook="in one worker", has_two_optimizers=True, saves_in=2), strategy="thin_link")
@example(loop=Loop(writes="state_dict", when=(4, 5, STEPS), dtype=torch.float64), strategy="diloco")
def test_a_loop_ends_as_under_torchs_ddp_or_with_one_model_and_the_bytes_told_are_sent(results, loop, strategy):
    theirs, ours = results(trained, loop, None), results(trained, loop, "ddp")
    for worker in ours:
        assert all_equal([worker["weights"], theirs[0]["weights"]])
        assert all_equal([worker["average"], theirs[0]["average"]])
        assert not loop.codebook or torch.equal(worker["code"], theirs[0]["code"])
        assert_true_bytes(worker)

    has_rounds = strategy not in ("ddp_cast", "compressed", "quantized")
    if has_rounds:  # a loop's own collectives then need equal steps
        loop = loop._replace(agrees_on_the_norm=True)
    workers = results(trained, loop, strategy)
    for name in ("weights", "average", "code"):
        assert workers[0][name] is None or all_equal(worker[name] for worker in workers), name
    if has_rounds and loop.codebook:
        first, second = (worker["buffers"][3:-1] for worker in workers)
        assert ((first == second).all(1) & first.any(1)).any(), "no round has merged the buffers"
    for worker in workers:
        assert_true_bytes(worker)
        assert worker["steps"] == STEPS - len(loop.spikes)
        assert loop.spikes or torch.equal(worker["saved"], worker["weights"])
        assert worker["keeps_its_format"]
        if loop.writes == "clamp":
            assert worker["largest"] <= 0.08
        elif loop.writes == "mask":
            assert worker["pruned"] == 0
        elif loop.writes and STEPS in loop.when:
            assert torch.equal(worker["weights"], worker["other"])


def reasons_to_refuse(loop):
    """Returns words of the messages that the loop has earned under a delay."""
    reasons = {
        "all workers must make the same steps": loop.spikes and not loop.agrees_on_the_norm,
        "has dropped its gradients": loop.accumulates and loop.after_the_first_pass == "discards in one worker",
        "as in a GAN": loop.alternates and loop.has_two_optimizers,
        "has written direction": loop.writes_in_forward == "later",
    }
    return [words for words, applies in reasons.items() if applies]


def delayed(world, loop, strategy):
    return trained(loop, strategy, is_delayed=True)


def delayed_and_compared_in_step_7(world, loop):
    with patch("disttrain.worlds.drift.STEPS_BETWEEN", 7):
        return delayed(world, loop, "ddp_cast")


def test_a_worker_that_leaves_out_the_step_in_which_replicas_are_compared_is_named(workers):
    with pytest.raises(WorkerFailed, match="worker 1 has gone on to a collective of the loop"):
        workers(2, delayed_and_compared_in_step_7, Loop(spikes=(6,)), timeout=30)


@DRAWING
@given(loop=loops)
@example(loop=EVERYTHING)
@example(loop=UNUSUAL)
@example(loop=IN_STAGES)
@example(loop=Loop(spikes=(1,)))
@example(loop=Loop(spikes=(6, 7), sets_to_none=False))
@example(loop=Loop(spikes=(STEPS - 1,)))
@example(loop=Loop(spikes=(6,), codebook="in place"))
@example(loop=Loop(spikes=(6,), codebook="in place", agrees_on_the_norm=True, clips="norm"))
@example(loop=Loop(has_two_optimizers=True, alternates=True))
@example(loop=Loop(writes_in_forward="later"))
def test_the_delay_keeps_a_loops_meaning_or_refuses_it(workers, loop):
    if reasons := reasons_to_refuse(loop):
        with pytest.raises(WorkerFailed, match="|".join(reasons)) as failure:
            workers(2, delayed, loop, "ddp_cast", timeout=30)
        assert "UserError" in str(failure.value)
        return
    first, second = workers(2, delayed, loop, "quantized", timeout=60)
    assert torch.equal(first["after_steps"], second["after_steps"])
    assert torch.equal(first["weights"], second["weights"])
    assert first["keeps_its_format"]
    assert_true_bytes(first)
    if loop.writes_in_forward and not (loop.writes and loop.writes not in CONSTRAINTS and STEPS in loop.when):
        assert first["length"] == pytest.approx(1, abs=0.15)
