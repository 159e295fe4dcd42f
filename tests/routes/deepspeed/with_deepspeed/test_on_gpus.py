"""Real DeepSpeed on the imitated GPU of ``gpu_step``. CPUs have no streams, so only this shows that ours wait where they must."""

from dataclasses import replace

import pytest

from simulations.benchmarks.gpu_step.case import TORCH, Case
from simulations.benchmarks.gpu_step.client import measure, sanitize
from tests.routes.deepspeed.with_deepspeed import second_streams
from tests.routes.deepspeed.with_deepspeed.second_streams import small_blocks, with_a_second_stream

ZERO = Case(gpus=2, strategy="quantized", sharded=True, full_shard=True, zero=3, kernels=True, clips=True)
WITHOUT_OVERLAP = {"zero_settings": {"overlap_comm": False}}
CASES = {
    "stage 3": replace(ZERO, micro_batches=2),
    "stage 2": replace(ZERO, zero=2, micro_batches=2),
    "stage 3 without overlap": replace(ZERO, hosts=3, strategy="econtrol", **WITHOUT_OVERLAP),
    "stage 3 without a copy": replace(ZERO, settings={"weight_bits": "no_copy"}),
    "stage 2 without overlap": replace(ZERO, zero=2, hosts=3, strategy="ef21", **WITHOUT_OVERLAP),
    "stage 3 with COSMOS": replace(ZERO, optimizer="cosmos", inside_adamw=True),
    "stage 2 with COSMOS": replace(ZERO, zero=2, optimizer="cosmos", inside_adamw=True),
    "stage 1": replace(ZERO, zero=1, gpus=1, micro_batches=2),
}


def nobody_waits_for_a_gather():
    from disttrain.routes.deepspeed.stage3_shards import whole_parameters
    from disttrain.routes.deepspeed.stage3_weights import Stage3Weights

    Stage3Weights._take = lambda _, parameters, buffer, *__: whole_parameters(parameters, buffer)


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (len(name) > 7)) for name in CASES])
def test_the_streams_have_no_race(name):
    check = sanitize(CASES[name], small_blocks)
    assert any(place.startswith("routes/deepspeed/") for place in check.places)
    assert not check.races


@pytest.mark.parametrize(
    ("name", "use"),
    [
        ("stage 3", second_streams.for_a_module),
        ("stage 2", second_streams.for_some_gradients),
        pytest.param("stage 3", second_streams.for_every_other_pass, marks=pytest.mark.slow),
        pytest.param("stage 3 without a copy", second_streams.for_a_module, marks=pytest.mark.slow),
        pytest.param("stage 2 without overlap", second_streams.for_some_gradients, marks=pytest.mark.slow),
        pytest.param("stage 1", second_streams.for_some_gradients, marks=pytest.mark.slow),
    ],
)
def test_a_models_second_stream_has_no_race(name, use):
    assert not sanitize(CASES[name], with_a_second_stream(use)).races


def test_with_one_gpu_in_each_host_no_communicator_has_a_single_rank():
    assert {each.size for each in measure(replace(ZERO, zero=2, gpus=1), [10]).communicators} == {2}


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
