"""A script with Run trains alike with and without training.sharding=fsdp."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from disttrain import Run
from tests.training.test_sharded import SHARDED, distance, records

CONFIG = """
optimizer: {name: adamw, lr: 0.01}
training: {steps: 8, batch_size: 8, gradient_accumulation: 2}
recording: {log_every: 4, report: false}
"""


class Blocks(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks, self.head = nn.ModuleList(nn.Linear(5, 5) for _ in range(2)), nn.Linear(5, 1)

    def forward(self, x):
        for block in self.blocks:
            x = block(x).tanh()
        return self.head(x)[:, 0]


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


def three_runs(config, folder, overrides):
    script(config, folder / "halves", [*overrides, "training.stop_after=5"])
    script(config, folder / "halves", [*overrides, "training.resume=auto"])
    return script(config, folder / "straight", overrides)


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "run.yaml"
    path.write_text(CONFIG)
    return path


@pytest.mark.parametrize("settings", [[], pytest.param(["strategy={name: diloco, period: 3}"], marks=pytest.mark.slow)])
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
def test_it_is_a_site_of_an_elastic_run(launched, config, tmp_path):
    from disttrain.elastic.store.joining import new_line

    settings = ["strategy={name: diloco, period: 3}"]
    lines = [new_line(str(tmp_path / name)).text() for name in ("store", "other store")]
    launched(2, script, config, tmp_path / "sharded", [SHARDED, *settings], lines[0])
    launched(1, script, config, tmp_path / "whole", settings, lines[1])
    assert distance(tmp_path / "sharded", tmp_path / "whole") < 1e-5


class Experts(nn.Module):
    """Takes another expert in each process."""

    def __init__(self, choice):
        super().__init__()
        self.choice, self.experts = choice, nn.ModuleDict({str(each): nn.Linear(5, 1, bias=False) for each in range(2)})

    def forward(self, x):
        return self.experts[str(self.choice)](x).sum()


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
