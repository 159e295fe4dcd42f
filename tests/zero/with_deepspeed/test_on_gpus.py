"""Real DeepSpeed on the imitated GPU of ``gpu_step``. CPUs have no streams, so only this shows that ours wait where they must."""

from dataclasses import replace

import pytest

from simulations.benchmarks.gpu_step.case import TORCH, Case
from simulations.benchmarks.gpu_step.client import measure, sanitize

ZERO = Case(gpus=2, strategy="quantized", sharded=True, full_shard=True, zero=3, kernels=True, clips=True)
WITHOUT_OVERLAP = {"zero_settings": {"overlap_comm": False}}
CASES = {
    "stage 3": replace(ZERO, micro_batches=2),
    "stage 2": replace(ZERO, zero=2, micro_batches=2),
    "stage 3 without overlap": replace(ZERO, hosts=3, strategy="econtrol", **WITHOUT_OVERLAP),
    "stage 3 without a copy": replace(ZERO, settings={"weight_bits": "no_copy"}),
    "stage 2 without overlap": replace(ZERO, zero=2, hosts=3, strategy="ef21", **WITHOUT_OVERLAP),
    "stage 1": replace(ZERO, zero=1, gpus=1, micro_batches=2),
}


def small_blocks():
    from disttrain.zero import flat_gradients, stage3_weights

    flat_gradients.BUCKET_ENTRIES = stage3_weights.GROUP_ENTRIES = 2**20


def nobody_waits_for_a_gather():
    from disttrain.zero.stage3_shards import whole_parameters
    from disttrain.zero.stage3_weights import Stage3Weights

    Stage3Weights._take = lambda _, parameters, buffer, gathered: whole_parameters(parameters, buffer)


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (len(name) > 7)) for name in CASES])
def test_the_streams_have_no_race(name):
    check = sanitize(CASES[name], small_blocks)
    assert any(place.startswith("zero/") for place in check.places)
    assert not check.races


@pytest.mark.slow
def test_the_sanitizer_sees_deepspeeds_streams():
    assert sanitize(ZERO, nobody_waits_for_a_gather).races


@pytest.mark.slow
@pytest.mark.parametrize("stage", [2, 3])
def test_a_gpu_sends_a_third_of_deepspeeds_bytes_by_nccl_and_touches_no_other_gpu(stage):
    ours, alone = (measure(replace(ZERO, zero=stage, strategy=name), [10]) for name in ("quantized", TORCH))
    assert ours.counts.bytes_by(between_hosts=True) < alone.counts.bytes_by(between_hosts=True) / 3
    assert ours.counts.host_bytes < 10_000
    assert not ours.threads_on_other_gpus
