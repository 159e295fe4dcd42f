"""What a step asks of one GPU of a cluster, as `simulations/benchmarks/gpu_step` counts it. No test here reads a clock."""

from dataclasses import replace

import pytest

from simulations.benchmarks.gpu_step import Case, measure
from simulations.benchmarks.gpu_step.shapes import MODELS

slow = pytest.mark.slow
SMALL, DEEP = MODELS["tiny"], replace(MODELS["tiny"], blocks=6)
BOTH = pytest.mark.parametrize("sharded", [False, True], ids=["whole", "sharded"])
FEW_NUMBERS = 1024  # bytes: flags, norms and the workers' status


def counts_of(shapes, sharded, bucket_cap_mb, **options):
    result = measure(Case(shapes, sharded=sharded, bucket_cap_mb=None if sharded else bucket_cap_mb, **options), links=[])
    assert result.is_steady
    return result.counts


def check(sharded, **options):
    """The second model has three times as many of FSDP's blocks, and some twenty times as many of DDP's buckets."""
    few, many = counts_of(SMALL, sharded, 100, **options), counts_of(DEEP, sharded, 2, **options)
    for counts in (few, many):
        assert counts.host_bytes < FEW_NUMBERS
        assert counts.bytes_by("gloo") < FEW_NUMBERS * 64
        assert counts.bytes_by("nccl", between_hosts=True) > 10**6
    assert len(many.reads) == len(few.reads)
    return many


@BOTH
@pytest.mark.parametrize("delay", [0, 1])
def test_no_gradient_passes_the_hosts_memory_and_reads_do_not_grow_with_the_buckets(sharded, delay):
    counts = check(sharded, settings={"delay": delay})
    assert not [read for read in counts.reads if read.phase in ("forward", "backward")]
    assert not delay or not [read for read in counts.reads if read.waits_for_link]


OTHERS = {
    "unused parameters": {"find_unused_parameters": True},
    "a GradScaler": {"scaler": True},
    "a GradScaler and the delay": {"scaler": True, "settings": {"delay": 1}},
    "four passes": {"micro_batches": 4},
    "two phases": {"hosts": 4},
    "bf16": {"strategy": "ddp_cast"},
}


@slow
@pytest.mark.parametrize("options", OTHERS.values(), ids=OTHERS)
def test_nothing_of_ours_stops_the_host_before_the_mean_is_needed(options):
    counts = check(sharded=False, **options)
    assert not [read for read in counts.early_reads if read.owner == "exchange"]


@slow
@BOTH
def test_four_passes_send_the_bytes_of_one(sharded):
    one, four = (counts_of(SMALL, sharded, 25, micro_batches=passes).bytes_by("nccl", between_hosts=True) for passes in (1, 4))
    assert four == one


@slow
@pytest.mark.parametrize("case", [Case("llama-1b", hosts=8), Case("llama-8b", hosts=8, sharded=True)], ids=["whole", "sharded"])
def test_with_the_delay_the_link_works_during_forward_too(case):
    at_once, late = (measure(replace(case, settings={"delay": delay}, launch_order=True), [10]).times[10] for delay in (0, 1))
    assert late.step_seconds < at_once.limit_seconds < at_once.step_seconds


@slow
@pytest.mark.parametrize(("sharded", "most"), [(False, 6000), (True, 12000)], ids=["whole", "sharded"])
@pytest.mark.parametrize("hosts", [2, 64])
@pytest.mark.parametrize("model", ["llama-8b", "moe"])
def test_a_large_model_takes_few_launches(model, hosts, sharded, most):
    assert measure(Case(model, hosts, sharded=sharded), links=[]).counts.launches["exchange"] <= most


MOST_BYTES = {
    "4 bits": ("quantized", {}, 1.5),
    "2 bits": ("quantized", {"bits": 2}, 2),
    "econtrol": ("econtrol", {}, 14),
    "the delay": ("quantized", {"delay": 1}, 12),
}


@slow
@pytest.mark.parametrize(("strategy", "settings", "most"), MOST_BYTES.values(), ids=MOST_BYTES)
def test_a_lone_gpu_needs_little_more_memory_than_under_ddp(strategy, settings, most):
    ddp = Case("llama-1b", gpus=1, strategy="ddp", product_builds_ddp=True)
    ours = replace(ddp, strategy=strategy, settings=settings)
    peak, ddps_peak = (measure(case, links=[]).memory.allocated_per_parameter for case in (ours, ddp))
    assert peak - ddps_peak <= most
