"""The clock of a trial, on times that the test sets."""

import time
from contextlib import nullcontext

import pytest
import torch

from disttrain.programs.unedited.step_clock import StepClock, StepSeconds
from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_a_step_is_divided_into_its_parts_and_pauses_are_left_out(device, monkeypatch):
    spent = [0.0]
    monkeypatch.setattr(time, "perf_counter", lambda: sum(spent))
    with machine(FakeCuda()) if device == "cuda" else nullcontext():
        clock = StepClock(torch.device(device))
        start = clock.before_the_optimizer()
        spent.append(1)
        clock.after_the_optimizer(start)
        with clock.loading():
            spent.append(2)
        with clock.paused():  # an evaluation gathers weights
            spent.append(4)
        clock.before_forward()
        with clock.loading():  # for a second pass
            spent.append(8)
        spent.append(16)
        with clock.paused(), clock.paused():  # each model wraps FSDP's collectives
            spent.append(32)
        clock.end_step()
        (step,) = clock.take()
    assert step == pytest.approx(StepSeconds(whole=31, in_loaders=10, between_steps=14, in_optimizers=1, num_pauses=1))
