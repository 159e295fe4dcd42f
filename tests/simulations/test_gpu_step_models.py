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
