"""Each host computes in what it can, by a config too."""

import time
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from torch import nn

from disttrain import Run
from disttrain.cli.selftest.problem import loss_of, network, samples, weights_of
from disttrain.config import load_config
from disttrain.config.precision import Precision
from disttrain.driver.counters import RunClock
from disttrain.training.builtin_loop.precision import precision_line, safe_precision
from disttrain.training.worker.handshake import shared_settings
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import CPU
from tests.fake_cuda import CUDA, FakeCuda
from tests.fake_machine import machine
from tests.training.small_run import train, write_config


@pytest.mark.parametrize(
    ("capability", "overrides", "chosen"),
    [
        ((8, 6), [], "bf16"),
        ((7, 5), [], "fp16"),
        ((6, 1), [], "fp32"),
        ((7, 5), ["training.precision=bf16"], "bf16"),
        ((7, 0), ["strategy={name: diloco, period: 4, group_size: 2, inner: fsdp}"], "fp32"),
        ((8, 6), ["strategy.name=one_byte", "training.clip_norm=null"], "fp32"),
    ],
)
def test_whoever_sets_nothing_gets_the_fastest_safe_format(tmp_path, capability, overrides, chosen):
    config = load_config(write_config(tmp_path), overrides).config
    with FakeCuda(capability):
        assert config.precision_on(CUDA).name == chosen
    assert overrides or config.precision_on(CPU).name == "fp32"


@pytest.mark.parametrize(("size", "said"), [(1.0, "fp16 with a GradScaler, for"), (1e6, "values overflow in float16")])
def test_float16_is_chosen_only_if_the_models_values_fit(size, said):
    rows = SimpleNamespace(batch=lambda _: (torch.full((1, 4), size), torch.zeros(1)))
    found = safe_precision(Precision("fp16", "it is a T4"), nn.Linear(4, 4), lambda model, x, _: model(x).float().sum(), rows)
    assert said in precision_line(found, CUDA)


def test_hosts_of_an_elastic_run_may_differ_in_what_depends_on_the_card(tmp_path):
    def shared(*overrides):
        (tmp_path / "run.yaml").write_text("model: {name: huggingface, path: some/model, lora: {}}\nstrategy: {name: auto}\n")
        return shared_settings(load_config(tmp_path / "run.yaml", overrides).config, elastic=True)

    own = ["training.precision=fp16", "training.gradient_accumulation=2", "launch.device=cpu", "strategy.offload=true"]
    assert shared(*own, "model.lora.base_dtype=bfloat16") == shared()


def unlike(config, folder, strategy):
    own = [("training.precision=fp16", "training.gradient_accumulation=2"), ()][RankInfo.from_environment().rank]
    common = (*strategy, "training.steps=10", "training.pace=equal", "training.shares=equal")
    return train(config, folder / "unlike", *common, *own), train(config, folder / "alike", *common)


@pytest.mark.parametrize("strategy", [["strategy.name=ddp"], ["strategy.name=thin_link", "strategy.period=4"]], ids=str)
def test_workers_in_float16_and_float32_learn_as_if_both_had_float32(launched, tmp_path, strategy):
    ((digest, summary), (other_digest, expected)), ((second, _), _) = launched(
        2, unlike, write_config(tmp_path), tmp_path, strategy
    )
    assert second == digest != other_digest
    assert summary["validation_loss"] == pytest.approx(expected["validation_loss"], abs=0.01)


def by_a_script(config, folder, passes):
    rank = RankInfo.from_environment().rank
    run = Run.from_config(config, [f"run.directory={folder}", f"training.gradient_accumulation={passes[rank]}"])
    model, optimizer = run.prepare(network(CPU))
    for step in range(3):
        for batch in samples(2 * step + rank).chunk(passes[rank]):
            with run.accumulate():
                loss_of(model, batch).backward()
                optimizer.step()
                optimizer.zero_grad()
                run.record(0.0)
    return weights_of(run.finish())


def test_scripts_may_differ_in_accumulation(launched, tmp_path):
    config = tmp_path / "own.yaml"
    config.write_text("optimizer: {name: sgd, lr: 0.1}\ntraining: {steps: 3, batch_size: 64}\nrecording: {report: false}\n")
    expected = launched(2, by_a_script, config, tmp_path / "alike", (1, 1))[0]
    torch.testing.assert_close(launched(2, by_a_script, config, tmp_path / "unlike", (4, 1)), [expected] * 2)


def test_a_gpus_waiting_counts_where_it_happens():
    traffic = Traffic()
    clock = RunClock(StepTimer(traffic))
    with machine(FakeCuda()):
        with traffic.waiting(CUDA):
            time.sleep(0.02)
        clock.start(0)
        assert traffic.state()["exposed_seconds"] == 0
        began = time.perf_counter()
        with clock.during("evaluation"), traffic.waiting(CUDA):
            time.sleep(0.02)
    assert traffic.state()["exposed_seconds"] >= 0.02
    assert clock.overhead_seconds["evaluation_seconds"] + traffic.exposed_seconds <= time.perf_counter() - began


def precision_of_a_script(config):
    with patch("disttrain.config.schema.fastest_on", lambda *_: Precision("bf16", "this GPU is fastest in it")):
        return Run.from_config(config, [f"run.directory={config.parent / 'run'}"]).precision.name


def test_a_script_gets_no_rounded_shards_from_the_default_precision(launched, tmp_path):
    (tmp_path / "own.yaml").write_text("training: {steps: 3}")
    assert launched(1, precision_of_a_script, tmp_path / "own.yaml") == ["fp32"]
