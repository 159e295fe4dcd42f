"""Real processes train on two imitated hosts: under nccl in ``make test-gpu``, and otherwise on CPUs."""

import pytest

from disttrain.cli.selftest.running import result_of
from tests.device import DEVICE
from tests.gpu.checks import CHECKS

IN_CI = ("quantized torch 2x2", "cosmos torch 2x1", "co2 by a call 2x1", "stale_weights")
FAULTS = {
    "stale_weights": "full: a pass has the loss",
    "scaled_gradients": "full: the mean gradient is off by 2",
    "wrong_kernel": "they have failed their check at the start",
    "no_kernels": "DISTTRAIN_TRITON=0 switches them off",
}


def cases(names):
    return [pytest.param(name, marks=() if name in IN_CI else pytest.mark.slow) for name in names]


def result_in(table, name):
    result = result_of(name, DEVICE.type, f"tests.gpu.checks:{table}", last_lines=60)
    if result.verdict == "left out":
        pytest.skip(result.text)
    print(result)
    return result


@pytest.mark.parametrize("name", cases(CHECKS))
def test_a_check_passes(name):
    assert result_in("CHECKS", name).verdict == "ok"


@pytest.mark.parametrize("name", cases(FAULTS))
def test_a_planted_fault_fails_its_check(name):
    result = result_in("FAULTY", name)
    assert result.verdict == "FAILED"
    assert FAULTS[name] in result.text
