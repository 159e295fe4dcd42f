"""Torch's stream sanitizer, fed from the instrument's trace, finds planted races, and none in any route of the product."""

import pkgutil
import threading
from dataclasses import replace
from functools import partial
from importlib import import_module
from itertools import product

import pytest
import torch
import torch.distributed as dist

import disttrain.driver
import disttrain.routes
from disttrain.routes.base import Route
from simulations.benchmarks.gpu_step import PLAIN_DDP, TORCH, Case, Shapes, sanitize, tables
from simulations.benchmarks.gpu_step.__main__ import main
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.sanitizer import REUSE, races_in
from tests.simulations import changed_product
from tests.simulations.modelled_machine import connect, on_gpu, on_the_machine

# --- small programs ----------------------------------------------------------------------------------------------------------
# Each has a race unless it is told to be `careful`.


def on(stream, act):
    with torch.cuda.stream(stream):
        return act()


def in_a_thread(act):
    thread = threading.Thread(target=act)
    thread.start()
    thread.join()


def reads_what_another_stream_writes(side, careful):
    x = on_gpu(8).zero_()
    if careful:
        side.wait_stream(torch.cuda.current_stream())
    on(side, x.sum)


def overwrites_what_another_stream_reads(side, careful):
    x = on_gpu(8)
    on(side, x.sum)
    if careful:
        side.synchronize()
    x.sum()
    x.zero_()


def writes_to_overlapping_views(side, careful):
    x = on_gpu(8)
    x[:4].zero_()
    on(side, x[4 if careful else 3 :].zero_)


def writes_to_lists(side, careful):
    x = on_gpu(3, 8)
    torch._foreach_mul_([x[0], x[1]], 2.0)
    on(side, lambda: torch._foreach_copy_([x[2]], [on_gpu(8) if careful else x[1]]))


def frees_what_another_stream_uses(side, careful):
    x = on_gpu(8)
    on(side, x.zero_)
    if careful:
        x.record_stream(side)
    del x
    on_gpu(8)


def waits_only_after_the_reuse(side, careful):
    on(side, on_gpu(8).zero_)
    if careful:
        torch.cuda.current_stream().wait_stream(side)
    on_gpu(8)
    torch.cuda.current_stream().wait_stream(side)


def records_only_one_of_two_tensors(side, careful):
    x, y = (on(side, on_gpu(8).zero_) for _ in range(2))
    x.record_stream(side)
    if careful:
        y.record_stream(side)
    del x, y
    on_gpu(8)


def resizes_what_another_stream_uses(side, careful):
    x = on(side, on_gpu(8).zero_)
    if careful:
        torch.cuda.current_stream().wait_stream(side)
    x.untyped_storage().resize_(0)
    x.untyped_storage().resize_(32)


def reads_a_collectives_result(side, careful):
    x = on_gpu(8)
    work = dist.all_reduce(x, async_op=True)
    if careful:
        work.wait()
    x.sum()


def waits_for_a_collective_on_another_stream(side, careful):
    """Waiting ends the collective's hold on its tensors, so the stream that owns them must wait."""
    on(None if careful else side, dist.all_gather_into_tensor(on_gpu(32), on_gpu(8), async_op=True).wait)
    on_gpu(8)


def trusts_another_threads_wait(side, careful):
    x = on(side, on_gpu(8).zero_)
    if careful:
        side.synchronize()
    else:
        in_a_thread(side.synchronize)
    x.sum()


def reads_pinned_memory(side, careful):
    copy = on_gpu(8).to("cpu", non_blocking=True)
    if careful:
        torch.cuda.synchronize()
    copy.sum()


def sends_pinned_memory(side, careful):
    dist.all_reduce(torch.empty(8, pin_memory=True).copy_(on_gpu(8), non_blocking=not careful))


PROGRAMS = [
    reads_what_another_stream_writes,
    overwrites_what_another_stream_reads,
    writes_to_overlapping_views,
    writes_to_lists,
    frees_what_another_stream_uses,
    waits_only_after_the_reuse,
    records_only_one_of_two_tensors,
    resizes_what_another_stream_uses,
    reads_a_collectives_result,
    waits_for_a_collective_on_another_stream,
    trusts_another_threads_wait,
    reads_pinned_memory,
    sends_pinned_memory,
]


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_has_a_race_unless_it_is_careful(program):
    def races(careful):
        connect()
        program(torch.cuda.Stream(), careful)
        return len(races_in(RECORDER.snapshot()))

    assert [on_the_machine(partial(races, careful)) for careful in (False, True)] == [1, 0]


# --- the product's routes ----------------------------------------------------------------------------------------------------

WHOLE = Case(gpus=2, strategy="quantized", bucket_cap_mb=4)
SHARDED = Case(gpus=2, strategy="quantized", sharded=True)
FULL = replace(SHARDED, full_shard=True)
ACCUMULATING = {"micro_batches": 2, "clips": True}
SCALED = ACCUMULATING | {"scaler": True}
DELAYED = {"settings": {"bits": 2, "delay": 1}}
ROUNDS = {"strategy": "co2", "settings": {"period": 2}}
GROUPS_IN_ROUNDS = {"strategy": "co2", "settings": {"fits_link": False}}
OFFLOADED = {"strategy": "thin_link", "settings": {"period": 8, "offload": True}}
VERY_SMALL = Shapes(0.2, vocabulary=32, width=32, blocks=1, key_width=32, inner_width=32)
"""The host codes with NumPy, which needs values. Only small tensors get any when they leave the GPU."""


def auto(link):
    """With a given link and step, ``auto`` reads no clock. It chooses after four steps."""
    return {"strategy": "auto", "settings": {"link": link, "step_time": 0.2, "adapts": False}, "steps": 14}


KNOWN_LOOP = {"product_builds_ddp": True, "bucket_cap_mb": None}
ROUTES = {
    "DDP's hook in groups": (WHOLE, "DDPRoute"),
    "DDP's hook for lone GPUs": (replace(WHOLE, gpus=1, strategy="econtrol"), "DDPRoute"),
    "DDP's hook in two phases": (replace(WHOLE, hosts=4), "DDPRoute"),
    "DDP's hook on one host": (replace(WHOLE, hosts=1, gpus=4), "DDPRoute"),
    "DDP's hook with a scaler": (replace(WHOLE, strategy="econtrol", find_unused_parameters=True, **SCALED), "DDPRoute"),
    "DDP's hook in 16 bits": (replace(WHOLE, strategy="ddp_cast"), "DDPRoute"),
    "DDP's hook with exact gradients": (replace(WHOLE, strategy="ddp", **SCALED), "DDPRoute"),
    "DDP's hook in every pass": (replace(WHOLE, sends_in_every_pass=True, **SCALED), "DDPRoute"),
    "comm_hook": (replace(WHOLE, without_driver=True), "DDPRoute"),
    "comm_hook with a scaler": (replace(WHOLE, without_driver=True, strategy="econtrol", **SCALED), "DDPRoute"),
    "FSDP's backward": (SHARDED, "HybridRoute"),
    "FSDP's backward with accumulation": (replace(SHARDED, strategy="econtrol", hosts=4, **ACCUMULATING), "HybridRoute"),
    "FSDP's backward without a driver": (replace(SHARDED, without_driver=True, **ACCUMULATING), "HybridRoute"),
    "FSDP's backward in every pass": (replace(SHARDED, sends_in_every_pass=True, **ACCUMULATING), "HybridRoute"),
    "FSDP's own all-reduce": (replace(SHARDED, strategy="ddp"), "OwnAllReduce"),
    "a full shard": (FULL, "FullShardRoute"),
    "a full shard with accumulation": (replace(FULL, strategy="econtrol", hosts=4, **ACCUMULATING), "FullShardRoute"),
    "a full shard without a driver": (replace(FULL, without_driver=True, kernels=True, **ACCUMULATING), "FullShardRoute"),
    "a full shard without a copy": (replace(FULL, gpus=1, settings={"weight_bits": "no_copy"}), "FullShardRoute"),
    "the relay in the step": (SHARDED, "_RelayedRoute ReplicasApart"),
    "the relay with the delay": (replace(SHARDED, **DELAYED), "DelayedRoute _RelayedRoute ReplicasApart"),
    "the delay": (replace(WHOLE, **DELAYED), "DelayedRoute StepRoute"),
    "the delay with a scaler": (replace(WHOLE, **DELAYED, **SCALED), "DelayedRoute StepRoute"),
    "the delay of shards": (replace(SHARDED, **DELAYED, **ACCUMULATING), "DelayedRoute _ShardsInTheStep ReplicasApart"),
    "auto in four bits": (replace(WHOLE, **auto("1Gbit")), "ChosenRoute DDPRoute"),
    "auto with the delay": (replace(WHOLE, **auto("200Mbit"), **KNOWN_LOOP), "ChosenRoute DDPRoute DelayedRoute StepRoute"),
    "auto in rounds": (replace(WHOLE, **auto("10Mbit")), "ChosenRoute DDPRoute"),
    "auto with shards": (replace(SHARDED, **auto("1Gbit")), "ChosenRoute ReplicasApart HybridRoute"),
    "rounds": (replace(WHOLE, **ROUNDS), "Route"),
    "rounds of groups with a scaler": (replace(WHOLE, **GROUPS_IN_ROUNDS, **SCALED), "DDPRoute"),
    "rounds of gossip": (replace(WHOLE, strategy="gossip", settings={"period": 2}), "DDPRoute"),
    "rounds in the host's memory": (replace(WHOLE, model=VERY_SMALL, **OFFLOADED), "Route"),
    "rounds of shards": (replace(SHARDED, **GROUPS_IN_ROUNDS), "ReplicasApart"),
}
"""Each case, and the classes of the routes that it builds."""
WITHOUT_A_CASE = {"StrategyRoute", "CountedCollectives", "_OnOneHost", "EngineRoute"}
"""A base class, two that replace no collective, and the one that tests/routes/deepspeed/with_deepspeed/test_on_gpus.py checks."""


@pytest.mark.parametrize("name", ROUTES)
def test_a_route_has_no_race(name, tmp_path):
    case, classes = ROUTES[name]
    change = changed_product.hosts_are_unequal if "_RelayedRoute" in classes else None
    check = sanitize(case, partial(changed_product.noting_routes, tmp_path / "routes", change))
    assert not check.races, tables.races_table(check)
    assert set((tmp_path / "routes").read_text().split()) == set(classes.split())
    if "HybridRoute" in classes or "ShardsInTheStep" in classes:
        assert any(place.startswith("routes/hybrid/proof.py") for place in check.places)


def test_every_route_of_the_product_has_a_case():
    for package in (disttrain.driver, disttrain.routes):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)
    routes = [Route]
    for route in routes:
        routes += [each for each in route.__subclasses__() if each.__module__.startswith("disttrain.")]
    assert {route.__name__ for route in routes} - WITHOUT_A_CASE == {
        name for _, classes in ROUTES.values() for name in classes.split()
    }


@pytest.mark.parametrize("case", [Case(strategy=TORCH), Case(strategy=PLAIN_DDP), Case(strategy=TORCH, sharded=True)])
def test_torch_alone_has_no_race(case):
    check = sanitize(replace(case, **ACCUMULATING))
    assert not check.races, tables.races_table(check)


@pytest.mark.parametrize(
    "case", [WHOLE, SHARDED, replace(WHOLE, **DELAYED), replace(WHOLE, **ROUNDS)], ids=["DDP", "FSDP", "delay", "rounds"]
)
@pytest.mark.parametrize(
    "plant", [changed_product.a_job_does_not_wait_for_its_arguments, changed_product.nobody_waits_for_a_jobs_result]
)
def test_a_missing_wait_is_found(plant, case):
    assert any(race.second.stream != REUSE for race in sanitize(case, plant).races)


def test_memory_that_is_freed_too_early_is_found():
    races = sanitize(replace(WHOLE, **DELAYED), changed_product.nobody_holds_a_jobs_arguments).races
    assert {race.second.stream for race in races} == {REUSE}


def test_a_race_in_the_first_steps_proof_is_found():
    assert sanitize(SHARDED, changed_product.the_proof_does_not_wait_for_fsdp).races


def test_the_command_says_what_the_sanitizer_has_found(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["gpu_step", "tiny", "--strategy", "ddp_cast", "--without-driver", "--sanitize"])
    main()
    assert "has found no race" in capsys.readouterr().out
    table = tables.races_table(sanitize(WHOLE, changed_product.a_job_does_not_wait_for_its_arguments))
    assert "at torch [default]" in table


# --- more cases --------------------------------------------------------------------------------------------------------------

STRATEGIES = {
    "quantized": {"strategy": "quantized"},
    "2 bits": {"strategy": "quantized", "settings": {"bits": 2}},
    "econtrol": {"strategy": "econtrol"},
    "ef21": {"strategy": "ef21"},
    "top_k": {"strategy": "compressed", "settings": {"compressor": {"name": "top_k"}}},
    "ddp": {"strategy": "ddp"},
    "ddp_cast": {"strategy": "ddp_cast"},
    "the delay": {"strategy": "quantized", **DELAYED},
    "delayed econtrol": {"strategy": "econtrol", "settings": {"delay": 1}},
    "co2": ROUNDS,
    "co2 in groups": GROUPS_IN_ROUNDS,
    "gossip": {"strategy": "gossip", "settings": {"period": 2}},
    "diloco": {"strategy": "diloco", "settings": {"period": 2}},
    "thin_link": {"strategy": "thin_link", "settings": {"period": 8}},
    "auto, exact": auto("1000Gbit"),
    "auto, compressed": auto("1Gbit"),
    "auto, in rounds": auto("10Mbit"),
}
CLUSTERS = {
    "1x8": Case(hosts=1),
    "2x1": Case(gpus=1, bucket_cap_mb=4),
    "2x8": Case(product_builds_ddp=True),
    "8x2": Case(hosts=8, gpus=2, bucket_cap_mb=4),
    "2x8 sharded": Case(sharded=True),
    "4x2 sharded": Case(hosts=4, gpus=2, sharded=True),
}


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "cluster", "loop"), list(product(STRATEGIES, CLUSTERS, ["plain", "accumulating"])))
def test_no_strategy_has_a_race_on_any_cluster(strategy, cluster, loop):
    case = replace(CLUSTERS[cluster], **STRATEGIES[strategy])
    if loop == "accumulating":
        case = replace(case, **ACCUMULATING, scaler=not case.sharded)
    check = sanitize(case)
    assert not check.races, tables.races_table(check)


LARGER = {
    "Llama-1B": Case("llama-1b", strategy="quantized"),
    "Llama-1B with the delay": Case("llama-1b", strategy="quantized", **DELAYED),
    "Llama-1B on one host": Case("llama-1b", hosts=1, strategy="quantized", without_driver=True),
    "Llama-8B, sharded": Case("llama-8b", strategy="quantized", sharded=True),
    "Llama-8B, sharded, with the delay": Case("llama-8b", hosts=8, strategy="quantized", sharded=True, **DELAYED),
    "Llama-8B over all hosts": Case("llama-8b", strategy="quantized", sharded=True, full_shard=True, kernels=True),
    "COSMOS over all hosts": replace(FULL, optimizer="cosmos"),
    "COSMOS with whole matrices": replace(FULL, optimizer="cosmos", optimizer_settings={"whole_matrices": True}),
    "COSMOS inside AdamW, over all hosts": replace(FULL, optimizer="cosmos", inside_adamw=True, without_driver=True),
    "COSMOS inside AdamW, on shards": replace(SHARDED, optimizer="cosmos", inside_adamw=True, without_driver=True),
    "COSMOS inside AdamW, under DDP": replace(WHOLE, optimizer="cosmos", inside_adamw=True, without_driver=True, scaler=True),
    "LoRA": Case("lora", strategy="quantized"),
    "Muon with the delay": replace(WHOLE, optimizer="muon", **DELAYED),
    "COSMOS on shards": replace(SHARDED, optimizer="cosmos"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", LARGER.values(), ids=LARGER)
def test_real_shapes_and_other_optimizers_have_no_race(case):
    check = sanitize(case)
    assert not check.races, tables.races_table(check)
