"""The benchmarks of a full shard: the study in one process equals real processes, and the scripts run."""

import math
import signal
import subprocess
import sys
from copy import deepcopy

import pytest
import torch

from disttrain.strategies import QuantizedConfig
from simulations.benchmarks.four_tasks.study import Study
from simulations.benchmarks.full_shard import losses
from simulations.benchmarks.full_shard.one_process import HOSTS, FullShardInOneProcess
from simulations.benchmarks.full_shard.trainings import ALONE, DDP, Training, set_weights, train
from simulations.shared.places import ROOT
from tests.full_shard.loops import INPUTS, Habits, Loop, Model, on_hosts_of
from tests.tools.emulation.emulated import needs_root

STEPS = 5
HABITS = Habits(width=49, dtypes=(torch.bfloat16, torch.float32))


def loss_of(model, step, host):
    inputs = torch.randn(8, INPUTS, generator=torch.Generator().manual_seed(HOSTS * step + host))
    return model(inputs.bfloat16()).float().square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=2**-6)


def in_real_processes(world, weight_bits):
    on_hosts_of(1)
    with Loop({"strategy": "quantized", "weight_bits": weight_bits}, HABITS, optimizer=sgd) as loop:
        for step in range(STEPS):
            loss_of(loop.model, step, world.rank).backward()
            loop.optimizer.step()
            loop.optimizer.zero_grad()
        return loop.computes_with(), loop.weights()


def in_one_process(weight_bits):
    torch.manual_seed(0)
    model = Model(HABITS.width)
    computing = deepcopy(model).bfloat16()
    optimizer = sgd(model)
    shard = FullShardInOneProcess(model, QuantizedConfig(weight_bits=weight_bits))

    def gradients(step, host):
        computing.zero_grad()
        loss_of(computing, step, host).backward()
        return {name: each.grad for name, each in computing.named_parameters()}

    set_weights(computing, shard.gathered())
    for step in range(STEPS):
        shard.reduce([gradients(step, host) for host in range(HOSTS)])
        optimizer.step()
        shard.after_step()
        set_weights(computing, shard.gathered())
    return [torch.nn.utils.parameters_to_vector(each.parameters()).float() for each in (computing, model)]


@pytest.mark.parametrize("weight_bits", ["exact", 4, 2])
def test_one_process_has_bitwise_the_copy_and_the_weights_of_real_ones(workers, weight_bits):
    copy, weights = in_one_process(weight_bits)
    assert torch.equal(copy, weights.bfloat16().float()) == (weight_bits == "exact")
    for real_copy, real_weights in workers(HOSTS, in_real_processes, weight_bits):
        assert torch.equal(real_copy, copy)
        assert torch.equal(real_weights, weights)


def losses_by_method(task, steps):
    case = losses.ROWS[task].case
    return {method: train(Training(case, method, steps, case.first_rate)) for method in (ALONE, DDP, 4)}


@pytest.mark.parametrize("task", ["scratch-muon", pytest.param("all-adamw", marks=pytest.mark.slow)])
def test_a_short_training_in_four_bits_ends_nearer_to_ddp_than_one_host_does(task, downloads):
    loss = losses_by_method(task, steps=8)
    assert 0 < abs(loss[4] - loss[DDP]) < abs(loss[ALONE] - loss[DDP])


@pytest.mark.slow
def test_dpo_begins_at_ln_2_and_makes_progress(downloads):
    assert train(Training(losses.DPO, 4, steps=1, lr=1e-30)) == pytest.approx(math.log(2))
    assert train(Training(losses.DPO, 4, steps=20, lr=1e-5)) < math.log(2) - 0.001


def test_the_page_has_the_stored_losses():
    table = losses.table(Study(losses.OUTCOMES), list(losses.ROWS.values()))
    assert table in (ROOT / "simulations/benchmarks/README.md").read_text()


def script(name, *words):
    command = [sys.executable, "-m", f"simulations.benchmarks.full_shard.{name}", *map(str, words)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@needs_root
@pytest.mark.slow
def test_a_host_sends_at_most_five_bits_to_another_by_the_kernels_count(tmp_path):
    done = script("link", "bits", "--hosts", 2, "--folder", tmp_path)
    assert done.returncode == 0, done.stderr
    bits = dict(line.strip("| ").split(" | ") for line in done.stdout.splitlines())
    assert 4 < float(bits["`quantized`"]) <= 5
    assert float(bits["`ddp_cast`"]) == pytest.approx(16, rel=0.03)


@needs_root
def test_a_host_that_fails_ends_the_others():
    done = script("emulated_hosts", "--", "sh", "-c", "test {host} = 1 && exit 3; exec sleep 600")
    assert done.returncode == 1
    assert "the hosts have ended with [-15, 3]" in done.stderr


@needs_root
def test_a_signal_ends_the_script_and_its_hosts():
    done = script("emulated_hosts", "--", "sh", "-c", "kill -TERM $PPID; exec sleep 600")
    assert done.returncode == 128 + signal.SIGTERM
