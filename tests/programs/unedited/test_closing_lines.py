"""An attached program ends with its bytes beside those of its own exchange, and both agree with the kernel's count."""

import os
import re
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.summary import network_lines
from disttrain.programs.trainers.sharded_trainers import mesh_inside_hosts
from disttrain.routes.account import ExchangeTimes, RouteAccount, advice_entries
from disttrain.routes.base import BaselineTraffic
from disttrain.worlds.process.sharding import hybrid_mesh
from disttrain.worlds.traffic import KIND, CompressionTime, compiling
from tests.driver.loops import logged
from tests.programs.unedited.attached import under_attach
from tests.sockets import bytes_leaving_the_host, bytes_sent, bytes_sent_at_the_end

CPU = torch.device("cpu")
STEPS = 8
UNITS = {"kB": 1e3, "MB": 1e6}


def network():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(512, 512) for _ in range(3)))


def built(habit, mesh=None):
    model = network()
    if "fsdp" in habit:
        policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32) if "bf16" in habit else fsdp.MixedPrecisionPolicy()
        if "default reduction" in habit:  # its dtype depends on torch's version
            policy = fsdp.MixedPrecisionPolicy(torch.bfloat16)
        mesh = hybrid_mesh(CPU, 1) if "hybrid" in habit else mesh
        for each in (*model[:2], model):
            fsdp.fully_shard(each, mesh=mesh, mp_policy=policy)
    else:
        model = DistributedDataParallel(model, bucket_cap_mb=100)  # under gloo, PowerSGD hangs with several buckets
    if "fp16" in habit:
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    if "PowerSGD" in habit:
        model.register_comm_hook(powerSGD_hook.PowerSGDState(None, 32, start_powerSGD_iter=2), powerSGD_hook.powerSGD_hook)
    if "ZeRO" in habit:
        return model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.01)
    return model, torch.optim.SGD(model.parameters(), 0.01)


def train(model, optimizer, habit, steps=STEPS):
    """Returns the bytes that the kernel has counted."""
    dist.barrier()
    before = bytes_sent()
    for _ in range(steps):
        if "unmarked passes" in habit:
            model(torch.randn(4, 512)).square().mean().backward()
        elif "two passes" in habit and "fsdp" in habit:
            model.set_requires_gradient_sync(False)
            model(torch.randn(4, 512)).square().mean().backward()
            model.set_requires_gradient_sync(True)
        elif "two passes" in habit:
            with model.no_sync():
                model(torch.randn(4, 512)).square().mean().backward()
        model(torch.randn(4, 512)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()
    return bytes_sent_at_the_end() - before


def plain_and_attached(habit):
    dist.init_process_group("gloo")
    plain = train(*built(habit), habit)
    with under_attach(host_size=1) as said:
        model, optimizer = built(habit)
        if "hybrid" in habit:
            model(torch.zeros(1, 512))  # the replicas' first weights cross the link here
            model.reshard()
        ours = train(model, optimizer, habit)
    return plain, ours, str(said)


def in_bytes(text):
    number, unit = text.split()
    return float(number) * UNITS[unit]


@pytest.mark.new_processes
@pytest.mark.parametrize(
    ("habit", "baseline"),
    [
        ("two passes", "torch DDP's"),
        ("unmarked passes", "torch DDP's"),
        ("fp16", "fp16_compress_hook's"),
        ("PowerSGD", "powerSGD_hook's estimated"),
        ("ZeRO", "torch DDP's"),
        ("fsdp", "FSDP2's estimated"),
        ("fsdp, bf16, two passes", "FSDP2's estimated"),
        ("fsdp, hybrid, two passes", "FSDP2's estimated"),
        ("fsdp, hybrid, default reduction", "FSDP2's estimated"),
    ],
)
def test_both_figures_are_those_of_the_kernel(launched, habit, baseline):
    for plain, ours, said in launched(2, plain_and_attached, habit):
        found = re.search(rf"between hosts +(\S+ .B) from this host, \S+ less than {baseline} (\S+ .B)", said)
        assert found, said
        assert in_bytes(found[1]) == pytest.approx(ours, rel=0.04)
        assert in_bytes(found[2]) == pytest.approx(plain, rel=0.04)
        assert ("all of it by the step of ZeroRedundancyOptimizer" in said) == (habit == "ZeRO")
        assert "of the time for the network" in said
        assert "for compressing" in said


def hands_over_its_weights(model):
    return [each.full_tensor() for each in model.parameters()]


def gathers_features(_):
    dist.all_gather_object([None] * 4, torch.zeros(100_000))


def on_two_hosts_of_two(layout, habit, door):
    """Returns what the kernel has counted for the start and for the steps, and the closing lines."""
    os.environ.update(LOCAL_RANK=str(int(os.environ["RANK"]) % 2), LOCAL_WORLD_SIZE="2", GLOO_SOCKET_IFNAME="lo")
    with under_attach() if door == "command" else logged() as said:
        dist.init_process_group("gloo")
        model = network()
        if layout == "ddp":
            model.register_buffer("table", torch.zeros(100_000))
            model = DistributedDataParallel(model)
        else:
            mesh = hybrid_mesh(CPU, 2) if layout == "hybrid" else None
            for each in (*model[:2], model):
                fsdp.fully_shard(each, mesh=mesh)
        matrices = [each for each in model.parameters() if each.dim() == 2]
        optimizer = torch.optim.Muon(matrices, ns_steps=1) if habit == "Muon" else torch.optim.SGD(model.parameters(), 0.01)
        start = bytes_leaving_the_host(2)
        exchange = door == "call" and disttrain.attach(model, optimizer, "quantized")
        for _ in range(3 * STEPS):
            model(torch.randn(4, 512)).square().mean().backward()
            optimizer.step()
            model.zero_grad()
            if callable(habit):
                habit(model)
        steps = bytes_leaving_the_host(2) - start
        if exchange:
            exchange.finish()
    return start, steps, "\n".join(said)


@pytest.mark.new_processes
@pytest.mark.parametrize("door", ["command", "call"])
@pytest.mark.parametrize(
    ("layout", "habit", "source"),
    [
        ("full", hands_over_its_weights, "DTensor.full_tensor at test_closing_lines.py:"),
        pytest.param("full", "Muon", "the step of Muon", marks=pytest.mark.slow),
        pytest.param("ddp", gathers_features, "all_gather_object at test_closing_lines.py:", marks=pytest.mark.slow),
        pytest.param("hybrid", gathers_features, "all_gather_object at test_closing_lines.py:", marks=pytest.mark.slow),
        pytest.param("hybrid", hands_over_its_weights, None, marks=pytest.mark.slow),  # they stay inside the host
    ],
)
def test_the_programs_own_collectives_are_counted_and_named(launched, layout, habit, source, door):
    start, steps, said = launched(4, on_two_hosts_of_two, layout, habit, door)[0]
    assert in_bytes(re.search(r"between hosts +(\S+ .B)", said)[1]) == pytest.approx(steps, rel=0.04)
    assert f"of it by {source}" in said if source else "the program " not in said
    if layout == "ddp" and door == "command":
        assert in_bytes(re.search(r"outside training (\S+ .B) from this host", said)[1]) == pytest.approx(start, rel=0.04)


def by_a_call(habit):
    """Returns the kernel's count without disttrain, and the summary of ``attach()``, which is also a Trainer's."""
    dist.init_process_group("gloo")
    plain = train(*built(habit), habit)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LOCAL_RANK", "0")
        model, optimizer = built(habit, mesh_inside_hosts("cpu", "of a delay") if "inside hosts" in habit else None)
        exchange = disttrain.attach(model, optimizer, "quantized")
        train(model, optimizer, habit)
        exchange.finish()
    return plain, exchange.summary()


@pytest.mark.parametrize("habit", ["ZeRO", "unmarked passes", "fsdp", "fsdp, inside hosts", "fsdp, hybrid"])
def test_a_call_of_attach_has_the_same_baseline(launched, habit):
    for plain, summary in launched(2, by_a_call, habit):
        assert summary["own_exchange"]["bytes"] == pytest.approx(plain, rel=0.04)
        assert summary["own_exchange"]["is_estimate"] == ("fsdp" in habit)
        assert ("optimizer_bytes" in summary) == (habit == "ZeRO")


@pytest.mark.parametrize(
    ("strategy", "own_bytes", "coding_seconds", "sending_seconds", "advised"),
    [
        ("quantized", 800, 40, 2, "ddp_cast"),  # 16 bits need 8 s, and 32 bits 16 s
        ("quantized", 800, 40, 0.5, "ddp"),  # casting would save 2 of 100 s
        ("quantized", 400, 40, 2, "ddp"),  # the program has 16 bits itself
        ("quantized", 800, 40, 15, None),  # 16 bits would wait 45 s longer
        ("quantized", 800, 4, 0.01, None),  # it is not worth a change
        ("ddp_cast", 800, 10, 0.5, "ddp"),
        ("ddp", 800, 40, 0.5, None),
    ],
)
def test_a_better_setting_is_named_only_if_coding_has_cost_more_than_it_saved(
    strategy, own_bytes, coding_seconds, sending_seconds, advised
):
    baseline = BaselineTraffic(num_bytes=own_bytes, cast_bytes=400)
    sent = 400 if strategy == "ddp_cast" else 100
    times = ExchangeTimes(50, 100.0, coding_seconds, sending_seconds)
    entries = advice_entries(strategy, sent, baseline, times)
    summary = {"wire_bytes": sent, "ddp_wire_bytes": own_bytes, "exposed_seconds": 50.0, "seconds": 100.0} | entries
    advice = [line for line in network_lines(summary) if line.startswith("advice")]
    assert [line.rpartition("strategy.name=")[2] for line in advice] == ([advised] if advised else [])
    assert all(f"compressing took {coding_seconds:.1f} s, and saved an estimated" in line for line in advice)
    assert all(f"on the network compared with {advised}: " in line for line in advice)
    assert not advice_entries(strategy, sent, baseline, times._replace(steps=3))


@pytest.mark.parametrize(("sending_seconds", "advised"), [(10, None), (0.5, "ddp")])
def test_casting_is_not_advised_where_it_would_compress_the_weights_too(sending_seconds, advised):
    account = RouteAccount("quantized")
    account._baselines.append(BaselineTraffic(num_bytes=800, cast_bytes=150, codes_weights=True))
    entries = advice_entries("quantized", 100, account.baseline, ExchangeTimes(50, 100.0, 40, sending_seconds))
    assert entries.get("faster_strategy", {}).get("name") == advised


def test_the_links_time_leaves_out_the_waits_for_a_late_worker(monkeypatch):
    now = 0.0
    monkeypatch.setattr("disttrain.worlds.traffic.moment_on", lambda device: now)
    coding = CompressionTime()
    for size, seconds in [(1000, 1.0), (10, 0.25), (1000, 30.0), (10, 0.25)] * 5:
        with coding.message(CPU) as interval:
            interval[KIND] = size
            now += seconds
        coding.within(now, 0.0)
    assert coding.sending_seconds() == 10 * 1.0 + 10 * 0.25


def test_compiling_does_not_count_as_compressing():
    account = RouteAccount("quantized")
    with patch.object(compiling, "seconds", 5.0):  # before the first pass
        account.before_pass()
        compiling.seconds += 30.0
        account.traffic.exposed_seconds, account.traffic.coding_seconds = 50.0, 40.0
        summary = account.summary() | {"seconds": 100.0, "exposed_seconds": 50.0}
    assert "waiting          10.0% of the time for the network, 10.0% for compressing, and 30.0% for compiling" in network_lines(
        summary
    )
