"""The launches, the modelled time and the temporaries of COSMOS on a GPU, at the shapes of Llama-1B."""

import pytest
import torch

from disttrain.optim import COSMOS
from disttrain.optim.cosmos import STACK_BYTES_PER_ENTRY
from disttrain.optim.matrix_optimizer import STACK_ENTRIES
from disttrain.worlds.world import CPU
from simulations.benchmarks.gpu_step import PLAIN_DDP, Case, measure, tables
from simulations.benchmarks.gpu_step.case import TORCHS_MUON
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.memory import allocated_bytes
from tests.simulations.modelled_machine import on_gpu, on_the_machine


def test_cosmos_takes_few_launches_and_little_longer_than_torchs_muon():
    cosmos, muon = (measure(Case("llama-1b", 1, strategy=PLAIN_DDP, optimizer=name), [1]) for name in ("cosmos", TORCHS_MUON))
    launches = cosmos.counts.launches["optimizer"]
    assert launches <= 2500
    assert cosmos.times[1].step_seconds <= 1.15 * muon.times[1].step_seconds
    assert f"| `cosmos` | {launches:,} |" in tables.optimizers_table([muon, cosmos])


@pytest.mark.parametrize(("ns_dtype", "gigabytes"), [("bfloat16", 1.7), ("float32", 2.2)])
def test_a_step_holds_one_stack_at_a_time_of_about_the_planned_size(ns_dtype, gigabytes):
    def temporary_bytes():
        weights = [torch.nn.Parameter(on_gpu(2048, 2048)) for _ in range(32)]
        optimizer = COSMOS(weights, ns_dtype=ns_dtype)
        for weight in weights:
            weight.grad = torch.empty_like(weight)
        optimizer.checks_gradients = False
        before = allocated_bytes(RECORDER.snapshot(), 0)
        optimizer.step()
        optimizer.step()
        return allocated_bytes(RECORDER.snapshot(), 0) - before

    held = on_the_machine(temporary_bytes)
    assert held <= 1e9 * gigabytes
    assert held == pytest.approx(STACK_BYTES_PER_ENTRY * COSMOS.gpu_stack_entries, rel=0.2)


def test_stacks_are_larger_only_on_a_gpu_that_steps_all_matrices():
    optimizer = COSMOS([torch.nn.Parameter(torch.empty(2048, 2048, device="meta")) for _ in range(3)])
    gpu = torch.device("cuda")
    assert optimizer.largest_stack(gpu, is_divided=False) == 3 * 2048**2
    assert optimizer.largest_stack(gpu, is_divided=True) == STACK_ENTRIES
    assert optimizer.largest_stack(CPU, is_divided=False) == STACK_ENTRIES
