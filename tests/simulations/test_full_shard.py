"""The benchmarks of a full shard: the study in one process equals real processes, and the scripts run."""

import math
import signal
import subprocess
import sys
from copy import deepcopy

import pytest
import torch

from disttrain.compression.exact.sizes import USUAL_RATES, bits_at
from simulations.benchmarks.four_tasks.study import Study
from simulations.benchmarks.full_shard import losses, thin_shards, weight_bits
from simulations.benchmarks.full_shard.one_process import HOSTS, FullShardInOneProcess
from simulations.benchmarks.full_shard.trainings import ALONE, DDP, Training, gather_, train
from simulations.shared.places import ROOT
from tests.cli.emulation.emulated import needs_root
from tests.routes.full_shard.loops import INPUTS, Habits, Loop, Model, on_hosts_of

STEPS = 5
HABITS = Habits(width=96, dtypes=(torch.bfloat16, torch.float32))


def loss_of(model, step, host):
    inputs = torch.randn(8, INPUTS, generator=torch.Generator().manual_seed(HOSTS * step + host))
    return model(inputs.bfloat16()).float().square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=2**-6)


def in_real_processes(world):
    on_hosts_of(1)
    with Loop({"strategy": "quantized"}, HABITS, optimizer=sgd) as loop:
        for step in range(STEPS):
            loss_of(loop.model, step, world.rank).backward()
            loop.optimizer.step()
            loop.optimizer.zero_grad()
        return loop.weights()


def in_one_process():
    torch.manual_seed(0)
    model = Model(HABITS.width)
    computing = deepcopy(model).bfloat16()
    optimizer = sgd(model)
    shard = FullShardInOneProcess(model)

    def gradients(step, host):
        computing.zero_grad()
        loss_of(computing, step, host).backward()
        return {name: each.grad for name, each in computing.named_parameters()}

    for step in range(STEPS):
        gather_(computing, model)
        shard.reduce([gradients(step, host) for host in range(HOSTS)])
        optimizer.step()
    return torch.nn.utils.parameters_to_vector(model.parameters())


def test_one_process_has_bitwise_the_weights_of_real_ones(workers):
    weights = in_one_process()
    for real_weights in workers(HOSTS, in_real_processes):
        assert torch.equal(real_weights, weights)


def losses_by_method(task, steps):
    case = losses.ROWS[task].case
    return {method: train(Training(case, method, steps, case.first_rate)) for method in (ALONE, DDP, 2)}


@pytest.mark.parametrize("task", ["scratch-muon", pytest.param("all-adamw", marks=pytest.mark.slow)])
def test_a_short_training_in_four_bits_ends_nearer_to_ddp_than_one_host_does(task, downloads):
    loss = losses_by_method(task, steps=8)
    assert 0 < abs(loss[2] - loss[DDP]) < abs(loss[ALONE] - loss[DDP])


@pytest.mark.slow
def test_dpo_begins_at_ln_2_and_makes_progress(downloads):
    assert train(Training(losses.DPO, 2, steps=1, lr=1e-30)) == pytest.approx(math.log(2))
    assert train(Training(losses.DPO, 2, steps=20, lr=1e-5)) < math.log(2) - 0.001


def test_the_page_has_the_stored_losses():
    table = losses.table(Study(losses.OUTCOMES), list(losses.ROWS.values()))
    assert table in (ROOT / "simulations/benchmarks/README.md").read_text()


def script(name, *words):
    command = [sys.executable, "-m", f"simulations.benchmarks.full_shard.{name}", *map(str, words)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@needs_root
@pytest.mark.slow
def test_a_fine_tuning_sends_at_most_three_bits_to_another_host_by_the_kernels_count(tmp_path):
    done = script("link", "bits", "--libraries", "FSDP2", "--steps", 16, "--folder", tmp_path)
    assert done.returncode == 0, done.stderr
    bits = dict(line.strip("| ").split(" | ")[1:] for line in done.stdout.splitlines())
    assert 2.2 < float(bits["`quantized`"]) <= 3.2
    assert 8 < float(bits["`ddp_cast`"]) <= 9.2


@pytest.mark.slow
def test_the_table_of_sizes_has_the_bits_of_a_real_step(downloads):
    torch.manual_seed(1)
    weights, update = weight_bits.weights_and_update()
    weights = weight_bits.as_in_a_large_model(weights)
    for rate, most in zip(USUAL_RATES, (0.3, 1.3, 4.0), strict=True):
        bits = weight_bits.bits_of(weights, update, rate, torch.bfloat16)
        assert bits == pytest.approx(bits_at(rate, torch.bfloat16), rel=0.05)
        assert bits < most


def test_thin_shards_of_drawn_gradients_have_the_references_error():
    torch.manual_seed(0)
    like = torch.randn(2, 64, 64) * torch.randn(64).exp()
    _, _, ratio = thin_shards.cells_of([[thin_shards.drawn_like(like, rows, 512) for rows in (24, 10)]], 64, num_shards=2)
    assert 0.8 < float(ratio) < 1.1


@needs_root
def test_a_host_that_fails_ends_the_others():
    done = script("emulated_hosts", "--", "sh", "-c", "test {host} = 1 && exit 3; exec sleep 600")
    assert done.returncode == 1
    assert "the hosts have ended with [-15, 3]" in done.stderr


@needs_root
def test_a_signal_ends_the_script_and_its_hosts():
    done = script("emulated_hosts", "--", "sh", "-c", "kill -TERM $PPID; exec sleep 600")
    assert done.returncode == 128 + signal.SIGTERM
