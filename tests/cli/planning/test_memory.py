"""The memory that `disttrain plan` tells: what is counted is exact, and what is estimated is near a measurement."""

import json
import re
import subprocess
import sys

import pytest
import torch

from disttrain.cli.planning.memory import MemoryEstimate, MemoryItem, estimate_from_outline, estimate_from_trial, outline_of
from disttrain.cli.planning.trial import Trial
from disttrain.config import load_config
from disttrain.optim.cosmos import STACK_BYTES_PER_ENTRY
from disttrain.simulation.memory import activation_bytes
from disttrain.worlds.world import CPU
from tests.cli.planning.plans import planned
from tests.launch.launchers import ROOT
from tests.swaps import swap_to
from tests.training.small_run import PREFERENCE, write_config

GB = 10**9


def sizes_of(memory):
    return {name: part.size for name, part in memory.parts.items()}


@pytest.mark.parametrize(
    "settings",
    [
        [*swap_to("adamw"), *PREFERENCE],
        [*swap_to("muon"), "model={name: gpt, width: 32, layers: 2, heads: 2}"],
        [*swap_to("cosmos"), "training.gradient_accumulation=2"],
        [*swap_to("soap"), 'training.trainable=["blocks.*"]'],
    ],
    ids=lambda settings: settings[0],
)
def test_a_plan_without_weights_tells_what_real_steps_hold(tmp_path, settings):
    config = load_config(write_config(tmp_path), settings).config
    trial = Trial(config, 2, CPU)
    trial.step()
    found = sizes_of(estimate_from_outline(config, outline_of(config, lambda: trial.task, CPU), None, 2, CPU))
    assert found == sizes_of(estimate_from_trial(trial, CPU))
    assert found["weights"] == found["gradients"] == 4 * trial.attached.strategy.layout.numel
    assert found.get("reference") == (found["weights"] if PREFERENCE[1] in settings else None)
    kept = activation_bytes(trial.attached.module, trial.objective, trial.batch, trial.autocast)
    assert kept < found["activations"] < 2 * kept, "backward needs more than forward keeps"


def test_a_plan_for_a_gpu_counts_the_stack_of_cosmos(tmp_path):
    gpu = torch.device("cuda")
    small = load_config(write_config(tmp_path), swap_to("cosmos")).config
    trial = Trial(small, 2, CPU)
    trial.step()

    def estimate(*settings, device=gpu):
        config = load_config(write_config(tmp_path), [*swap_to("cosmos"), *settings]).config
        return estimate_from_outline(config, outline_of(config, lambda: trial.task, device), None, 2, device)

    assert estimate().parts["stack"] == estimate_from_trial(trial, gpu).parts["stack"]
    assert "stack" not in estimate(device=CPU).parts
    large = "model={name: gpt, width: 2048, layers: 6, heads: 16}"
    one_matrix = STACK_BYTES_PER_ENTRY * 2048 * 8192
    assert sizes_of(estimate(large))["stack"] == 4 * one_matrix
    assert sizes_of(estimate(large).sharded(8))["stack"] == one_matrix
    assert sizes_of(estimate(large, "optimizer.sharding=bfloat16"))["stack"] == one_matrix


def test_the_activations_of_a_classifier_are_measured_or_not_known(capsys, tmp_path):
    (tmp_path / "cnn.yaml").write_text("{model: {name: cnn}, data: {name: digits}, objective: {name: classification}}")
    arguments = (capsys, tmp_path / "cnn.yaml", "--memory", "2GB")
    output = planned(*arguments, "--step-time", "1s")[1]
    assert re.search(r"^activations +\? +not known", output, re.MULTILINE)
    assert "fits      if the activations need less than" in output
    trial = Trial(load_config(tmp_path / "cnn.yaml").config, 2, CPU)
    part = estimate_from_trial(trial, CPU).parts["activations"]
    assert part.origin.startswith("measured")
    assert part.size > trial.batch[0].nbytes


@pytest.mark.parametrize(("capacity", "answer"), [(13, "yes: 12.0 GB"), (11, "perhaps: 10.0 GB"), (9, "no: 10.0 GB")])
def test_a_card_needs_a_reserve(capacity, answer):
    verdict = MemoryEstimate(
        {"weights": MemoryItem(6 * GB, ""), "activations": MemoryItem(4 * GB, "")}, CPU, ["do this"]
    ).verdict(capacity * GB)
    assert verdict.startswith(answer)
    assert ("do this" in verdict) == (capacity < 12)


def test_the_parts_add_up_to_the_row_of_the_strategy_that_will_run(capsys, tmp_path):
    output = planned(capsys, write_config(tmp_path), "strategy.name=diloco", "--step-time", "1s", "--memory", "24GB")[1]
    total = re.search(r"^memory +(\S+ \w+) for each of 2 workers, on a GPU", output, re.MULTILINE)[1]
    assert re.search(rf"^diloco .* {total} ", output, re.MULTILINE)
    assert re.search(r"^strategy +\S+ kB +estimated for diloco", output, re.MULTILINE)
    assert "fits      yes" in output
    for size in ("24", "0GB"):
        code, _, error = planned(capsys, write_config(tmp_path), "--memory", size)
        assert (code, error.partition(" must")[0]) == (2, "disttrain: --memory:")
        assert size != "24" or "24GB" in error


def test_a_plan_for_a_card_takes_the_defaults_of_a_gpu(tmp_path):
    """These are the sizes of Llama 2 with 7 billion parameters, but for its 32 layers."""
    pytest.importorskip("peft")
    sizes = {"hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 2, "num_attention_heads": 32}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "llama", "vocab_size": 32000, "dtype": "bfloat16"} | sizes))
    (tmp_path / "run.yaml").write_text(json.dumps({"model": {"name": "huggingface", "path": str(tmp_path)}}))

    def memory(device, *settings):
        config = load_config(tmp_path / "run.yaml", settings).config
        return estimate_from_outline(config, outline_of(config, None, device), None, 2, device)

    gpu, lora = torch.device("cuda"), "model.lora.rank=16"
    linear, rest = 2 * (4 * 4096**2 + 3 * 4096 * 11008), (2 * 32000 + 5) * 4096
    assert sizes_of(memory(gpu))["gradients"] == 4 * (linear + rest), "what trains is float32"
    on_gpu, on_cpu = memory(gpu, lora), memory(CPU, lora)
    assert 2 * sizes_of(on_gpu)["base"] == sizes_of(on_cpu)["base"] == 4 * (linear + rest)
    assert ["checkpointing" in each.parts["activations"].origin for each in (on_gpu, on_cpu)] == [True, False]
    assert on_gpu.remedies[-2:] == ["set model.lora.base_bits=4", "lower data.sequence_length"]
    assert sizes_of(memory(gpu, lora, "model.lora.base_bits=4"))["base"] == linear * 4.5 / 8 + 2 * rest


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="measures by /proc")
def test_the_total_is_near_the_peak_of_a_real_step():
    command = [sys.executable, "-m", "simulations.checks.check_memory", "all_weights", "lora_checkpointing", "plm"]
    rows = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()[1:]
    assert [0.9 < float(row.split()[-1]) < 1.3 for row in rows] == [True] * 3, rows


@pytest.mark.parametrize(
    ("settings", "size"),
    [([], "600"), (["--devices", "4"], "1.2"), (["--devices", "4", "training.sharding=fsdp"], "1.2")],
    ids=["lone GPUs", "hosts", "sharded hosts"],
)
def test_a_plan_for_gpus_counts_the_strategys_communicators_on_every_device(tmp_path, capsys, monkeypatch, settings, size):
    monkeypatch.setattr("tests.cli.planning.plans.EMULATED", ())
    options = ["--step-time", "1s", "--memory", "24GB", "strategy.name=quantized", *settings]
    code, out, error = planned(capsys, write_config(tmp_path), *options)
    assert not code, error
    assert re.search(rf"nccl\W+{size}", out), out
