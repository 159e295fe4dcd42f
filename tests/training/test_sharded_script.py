"""A script with Run trains alike with and without training.sharding=fsdp."""

import json
import os
import subprocess
import sys
import time
from unittest.mock import patch

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch.utils.data import TensorDataset

from disttrain import Run
from disttrain.core.dtensors import gathered
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.store.joining import new_line
from disttrain.worlds.process import waiting
from tests.training.host_runs import SHARDED, distance, records
from tests.training.script_models import Blocks, Experts, needs_unused_parameters

CONFIG = """
optimizer: {name: adamw, lr: 0.01}
training: {steps: 8, batch_size: 8, gradient_accumulation: 2}
recording: {log_every: 4, report: false}
"""


def script(config, folder, overrides, line=None):
    run = Run.from_config(config, [f"run.directory={folder}", *overrides], join=line)
    inputs = torch.randn(40, 5, generator=torch.Generator().manual_seed(1))
    model, optimizer = run.prepare(Blocks())
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    run.keep(scheduler=scheduler)
    for x, y in run.shard(TensorDataset(inputs, inputs.sum(1))):
        with run.accumulate():
            loss = F.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            run.record(loss, tokens=len(x))
    with run.evaluating() as module:
        final = run.mean(F.mse_loss(module(inputs), inputs.sum(1)))
    is_sharded = type(next(run.finish().parameters())).__name__ == "DTensor"
    return final, is_sharded, run.is_main, run.part


def begun_apart_and_loaded(config, folder, overrides):
    """Each process makes a model of its own, and writes other weights into it after the last step."""
    run = Run.from_config(config, [f"run.directory={folder}", "training.gradient_accumulation=1", *overrides])
    torch.manual_seed(int(os.environ["RANK"]))
    module = Blocks()
    module.register_buffer("offset", torch.randn(3))
    made = {name: each.clone() for name, each in module.state_dict().items()}
    model, optimizer = run.prepare(module)
    begun = {name: gathered(each).clone() for name, each in module.state_dict().items()}
    for (x,) in run.shard(TensorDataset(torch.ones(40, 5))):
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        run.record(1.0)
    for each in module.state_dict().values():
        each.fill_(2.0)
    if "inner" in overrides[-1]:
        module.load_state_dict(module.state_dict())
    with run.evaluating():
        assert all((gathered(each) == 2).all() for each in module.parameters())
    run.finish()
    return made, begun


@pytest.mark.parametrize(
    ("size", "overrides"),
    [
        (2, [SHARDED, "strategy={name: thin_link, period: 3}"]),
        (4, ["strategy={name: diloco, period: 3, group_size: 2, inner: fsdp}"]),
    ],
    ids=["training.sharding", "strategy.inner"],
)
def test_all_begin_from_the_first_ones_model_and_end_with_what_they_have_loaded(launched, config, tmp_path, size, overrides):
    everybody = launched(size, begun_apart_and_loaded, config, tmp_path / "run", overrides)
    torch.testing.assert_close([begun for _, begun in everybody], [everybody[0][0]] * size, rtol=0, atol=0)
    assert all((each == 2).all() for each in load_file(tmp_path / "run/model.safetensors").values())


def refusal_in_the_second_step(config, folder, mistake):
    overrides = [SHARDED, "strategy={name: diloco, period: 3}", "training.gradient_accumulation=1"]
    run = Run.from_config(config, [f"run.directory={folder}", *overrides])
    model, optimizer = run.prepare(Blocks())
    model(torch.ones(4, 5)).sum().backward()
    optimizer.step()
    run.record(1.0)
    if mistake == "loaded in the middle":
        model.load_state_dict(model.state_dict())
    else:
        added = torch.nn.Parameter(torch.ones(2))
        optimizer.zero_grad()
        added.sum().backward()
        optimizer.add_param_group({"params": [("added", added)]})
    with pytest.raises(UserError, match=mistake) as refusal:
        optimizer.step()
    return str(refusal.value)


@pytest.mark.new_processes
@pytest.mark.parametrize("mistake", ["loaded in the middle", "more parameters"])
def test_a_fixed_run_names_sharding_as_the_cause_of_a_refusal(launched, config, tmp_path, mistake):
    for message in launched(2, refusal_in_the_second_step, config, tmp_path / "run", mistake):
        assert "elastic" not in message
        assert "sharded" in message


def ends_early_on_the_second_host(config, folder, strategy, host_size):
    rank = int(os.environ["RANK"])
    os.environ.update(LOCAL_RANK=str(rank % host_size), LOCAL_WORLD_SIZE=str(host_size), GLOO_SOCKET_IFNAME="lo")
    overrides = [SHARDED, f"strategy={strategy}", "training.gradient_accumulation=1", "training.steps=12", "launch.timeout=60s"]
    run = Run.from_config(config, [f"run.directory={folder}", *overrides])
    model, optimizer = run.prepare(Blocks())
    for (x,) in run.shard(TensorDataset(torch.randn(40, 5, generator=torch.Generator().manual_seed(1)))):
        if rank >= host_size and run.step == 5:
            break
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        run.record(1.0)
    run.finish()


@pytest.mark.parametrize(
    ("strategy", "host_size"),
    [
        ("{name: co2, period: 2}", 1),
        *(
            pytest.param(each, 2, marks=pytest.mark.slow)
            for each in ("{name: co2, period: 2}", "{name: quantized}", "{name: econtrol, delay: 1}", "{name: gossip}")
        ),
    ],
)
def test_a_host_whose_loop_ends_early_stands_in_until_the_others_have_ended(launched, config, tmp_path, strategy, host_size):
    launched(2 * host_size, ends_early_on_the_second_host, config, tmp_path / "run", strategy, host_size)
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert (summary["status"], summary["steps"]) == ("finished", 12)
    assert all(each.isfinite().all() for each in load_file(tmp_path / "run/model.safetensors").values())


def ends_early_inside_a_worker(config, folder):
    """The first process is late in place of training on, in which it would hang."""
    run = Run.from_config(config, [f"run.directory={folder}", SHARDED, "training.gradient_accumulation=1"])
    model, optimizer = run.prepare(Blocks())
    model(torch.ones(4, 5)).sum().backward()
    optimizer.step()
    run.record(1.0)
    time.sleep(2 if run.is_main else 0)
    with patch.object(waiting, "WARN_AFTER_SECONDS", 1.0), patch.object(logger, "warning") as warning:
        run.finish()
    return str(warning.call_args_list)


def test_a_process_that_leaves_the_loop_before_the_rest_of_its_worker_names_the_cause(launched, config, tmp_path):
    late, early = launched(2, ends_early_inside_a_worker, config, tmp_path / "run")
    assert "has left its loop after 1 of 8 steps, and others that share its sharded model have not" in early
    assert "has left its loop" not in late


def three_runs(config, folder, overrides):
    script(config, folder / "halves", [*overrides, "training.stop_after=5"])
    script(config, folder / "halves", [*overrides, "training.resume=auto"])
    return script(config, folder / "straight", overrides)


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "run.yaml"
    path.write_text(CONFIG)
    return path


LAYERS = (
    "diloco, period: 3",
    "co2, period: 2",
    "dpsgd, period: 3",
    "compressed, compressor: {name: identity}, feedback: {name: ef21}",
)


@pytest.mark.parametrize(
    "settings", [[], *(pytest.param([f"strategy={{name: {each}}}"], marks=pytest.mark.slow) for each in LAYERS)]
)
def test_it_learns_what_one_process_does_and_resumes_bitwise(launched, config, tmp_path, settings):
    first, second = launched(2, three_runs, config, tmp_path, [SHARDED, *settings])
    [whole] = launched(1, script, config, tmp_path / "whole", settings)
    assert first == (pytest.approx(whole[0], rel=1e-4), True, True, (0, 2))
    assert second == (first[0], True, False, (1, 2))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert distance(tmp_path / "straight", tmp_path / "whole") < 1e-5
    for key in ("loss", "tokens"):
        assert records(tmp_path / "straight", key) == pytest.approx(records(tmp_path / "whole", key), rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("layer", LAYERS)
def test_it_is_a_site_of_an_elastic_run(launched, config, tmp_path, layer):
    settings = [f"strategy={{name: {layer}}}"]
    lines = [new_line(str(tmp_path / name)).text() for name in ("store", "other store")]
    launched(2, script, config, tmp_path / "sharded", [SHARDED, *settings], lines[0])
    launched(1, script, config, tmp_path / "whole", settings, lines[1])
    assert distance(tmp_path / "sharded", tmp_path / "whole") < 1e-5


def in_one_of_two_sites(config, folder, line, clamps):
    """Processes 0 and 1 are a sharded site, and process 2 is a whole one. They go slowly until they have met."""
    rank = int(os.environ["RANK"])
    name, size = ("sharded", 2) if rank < 2 else ("whole", 1)
    os.environ.update(RANK=str(rank % 2), LOCAL_RANK=str(rank % 2), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
    overrides = ["strategy={name: diloco, period: 3}", "training.steps=32", "training.gradient_accumulation=1"]
    overrides += ["training.pace=equal"] * clamps  # a script cannot clamp in steps that it misses
    run = Run.from_config(config, [f"run.directory={folder / name}", *overrides, *[SHARDED] * (size > 1)], line, name)
    module = Blocks()
    module.blocks[0].bias.requires_grad_(False)
    model, optimizer = run.prepare(module)
    (folder / f"{name} trains").touch()
    inputs = torch.randn(40, 5, generator=torch.Generator().manual_seed(1))
    for x, y in run.shard(TensorDataset(inputs, inputs.sum(1))):
        time.sleep(0.02 if len(list(folder.glob("* trains"))) == 2 else 0.3)
        loss = F.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if clamps:
            module.head.weight.detach().clamp_(-0.1, 0.1)
        run.record(loss)
    run.finish()


@pytest.mark.slow
@pytest.mark.new_processes
@pytest.mark.parametrize("clamps", [False, True])
def test_it_ends_with_the_model_of_a_whole_site_beside_it(launched, config, tmp_path, clamps):
    launched(3, in_one_of_two_sites, config, tmp_path, new_line(str(tmp_path / "store")).text(), clamps)
    assert distance(tmp_path / "sharded", tmp_path / "whole") == 0
    sharded, whole = (json.loads((tmp_path / name / "summary.json").read_text()) for name in ("sharded", "whole"))
    assert sharded["status"] == whole["status"] == "finished"
    assert sharded.get("pace") == whole.get("pace")
    assert set(whole.get("shares", {}).values()) <= {8}
    assert (load_file(tmp_path / "sharded" / "model.safetensors")["head.weight"].abs().max() <= 0.1) == clamps


def with_experts(config, folder, strategy):
    """Returns how each expert has moved. The first sees only ones, and the second only twos."""
    overrides = [SHARDED, strategy, "optimizer={name: sgd, lr: 0.01, weight_decay: 0}", "training.gradient_accumulation=1"]
    run = Run.from_config(config, [f"run.directory={folder}", *overrides])
    module = Experts(run.part[0])
    first = [each.detach().clone() for each in module.parameters()]
    model, optimizer = run.prepare(module)
    for _ in range(8):
        loss = model(torch.full((1, 5), 1.0 + module.choice))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        run.record(loss)
        with run.evaluating():
            pass
    moves = [each.full_tensor().detach() - old for each, old in zip(module.parameters(), first, strict=True)]
    run.finish()
    return moves


@needs_unused_parameters
@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["strategy.name=ddp", "strategy.name=auto"])
def test_processes_may_use_different_experts_and_evaluate_at_any_step(launched, config, tmp_path, strategy):
    for first, second in launched(2, with_experts, config, tmp_path / "run", strategy):
        assert (first < 0).all()
        torch.testing.assert_close(second, 2 * first, rtol=1e-3, atol=0)


@pytest.mark.slow
def test_a_single_worker_resumes_under_auto(launched, config, tmp_path):
    launched(2, three_runs, config, tmp_path, [SHARDED, "strategy.name=auto"])
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0


FAILING = """
import sys, torch, disttrain
overrides = ["strategy={name: diloco, period: 3}", "training.gradient_accumulation=1"]
run = disttrain.Run.from_config(sys.argv[1], overrides, join=sys.argv[2])
model, optimizer = run.prepare(torch.nn.Linear(1, 1))
model(torch.ones(1)).backward()
optimizer.step()
raise KeyError("the real cause")
"""


@pytest.mark.slow
def test_a_site_that_fails_is_not_said_to_have_forgotten_finish(config, tmp_path):
    command = [sys.executable, "-c", FAILING, config, new_line(str(tmp_path / "store")).text()]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert ended.returncode == 1
    assert "the real cause" in ended.stderr
    assert "without run.finish()" not in ended.stderr
