"""The eight architectures of `gpu_step`, and its table of them in six clusters."""

from dataclasses import replace
from math import prod

import pytest
import torch

from simulations.benchmarks.gpu_step import CELLS, TORCH, Case, measure, measure_cells
from simulations.benchmarks.gpu_step.__main__ import main
from simulations.shared.architectures import ARCHITECTURES

PARAMETERS = {
    "efficientnet-b0": 5_288_548,
    "resnet50": 25_557_032,
    "esm2-35m": 33_501_394,
    "ddpm-unet": 35_746_307,
    "vit-b": 86_567_656,
    "bert-base": 109_483_778,
    "sd15-unet": 859_520_964,
    "lora-7b": 39_976_960,
}


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_an_architecture_has_its_models_parameters_and_uses_each_once(name):
    architecture = ARCHITECTURES[name]
    assert sum(map(prod, architecture.shapes)) == PARAMETERS[name]
    assert sorted(architecture.layers.calls) == list(range(len(architecture.shapes)))


def test_the_shapes_of_a_resnet_are_those_of_transformers_in_their_order():
    transformers = pytest.importorskip("transformers")
    with torch.device("meta"):
        model = transformers.ResNetForImageClassification(transformers.ResNetConfig(num_labels=1000))
    assert ARCHITECTURES["resnet50"].shapes == [each.shape for each in model.parameters()]


def test_cells_that_share_a_training_have_the_times_of_their_own():
    case = Case(strategy=TORCH)
    steps = measure_cells(case)
    assert [step.bits for step in steps.values()] == pytest.approx(len(CELLS) * [16])
    assert steps["pcie@28"].seconds == pytest.approx(measure(replace(case, hosts=1, pcie=28), [1]).times[1].step_seconds)
    assert steps["2x1@10"].seconds == measure(replace(case, gpus=1), [10]).times[10].step_seconds
    assert steps["pcie@28"].seconds < steps["pcie@1.5"].seconds


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_on_a_fast_bus_plain_torch_needs_few_launches_and_keeps_up_with_the_hook(name):
    """With its two phases, this is the cluster with the most launches."""
    hook, ours = (measure_cells(Case(name, strategy=each), ["pcie@1.5", "pcie@28"]) for each in (TORCH, "quantized"))
    assert ours["pcie@28"].launches <= (900 if PARAMETERS[name] <= 110e6 else 3700)
    assert ours["pcie@28"].seconds <= 1.2 * hook["pcie@28"].seconds
    assert ours["pcie@1.5"].seconds <= hook["pcie@1.5"].seconds
    assert not ours["pcie@28"].result.counts.early_reads


@pytest.mark.parametrize("cell", ["2x8@10", "2x1@10"])
@pytest.mark.parametrize(
    "name", [name if name == "efficientnet-b0" else pytest.param(name, marks=pytest.mark.slow) for name in ARCHITECTURES]
)
def test_on_ethernet_plain_torch_is_no_slower_than_the_hook(name, cell):
    hook, ours = (measure_cells(Case(name, strategy=each), [cell])[cell] for each in (TORCH, "quantized"))
    assert ours.launches <= (500 if PARAMETERS[name] <= 110e6 else 2200)
    assert ours.seconds <= hook.seconds


def test_without_a_driver_the_host_keeps_its_lead_over_the_gpu():
    case = Case("efficientnet-b0", strategy="quantized")
    attached, hooked = (measure(each, [25]).times[25] for each in (case, replace(case, without_driver=True)))
    assert hooked.step_seconds < attached.step_seconds


@pytest.mark.parametrize("hosts", [1, 2])
def test_the_kernels_move_few_bytes_for_each_parameter(hosts):
    result = measure(Case("llama-1b", strategy="quantized", hosts=hosts, kernels=True), [10])
    assert result.counts.memory_bytes["exchange"] <= 30 * result.memory.parameters


def test_the_command_prints_a_model_beside_torch(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["gpu_step", "models", "--models", "resnet50", "--cells", "2x1@10"])
    main()
    printed = capsys.readouterr().out
    assert "`torch-fp32` / `torch` / `quantized`" in printed
    assert "| resnet50, 50 | 105.7 / 63.1 / " in printed


@pytest.mark.parametrize(
    ("words", "cure"),
    [("models --gpus 1", "give --cells"), ("times --cells 2x1@1", "the word models"), ("vit-b --sharded", "leave it whole")],
)
def test_the_command_refuses_what_it_would_ignore(monkeypatch, capsys, words, cure):
    monkeypatch.setattr("sys.argv", ["gpu_step", *words.split()])
    with pytest.raises(SystemExit, match="2"):
        main()
    assert cure in capsys.readouterr().err
