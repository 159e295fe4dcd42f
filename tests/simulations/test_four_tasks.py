"""The benchmark of DPO, GRPO, vision and diffusion: its tuning, its shares, and short real trainings."""

import math
from contextlib import closing

import pytest

from simulations.benchmarks.four_tasks import tables
from simulations.benchmarks.four_tasks.study import NotMeasured, Study
from simulations.benchmarks.four_tasks.training import ALONE, DDP, TASKS, Outcome, Task, Training
from simulations.benchmarks.four_tasks.workers import Workers
from tests.history import ROOT

BEST_RATES = {ALONE: 1, DDP: 2, "quantized": 4, "co2": 2.8, "gossip": 0.25}
LOWEST_LOSSES = {ALONE: 20, DDP: 10, "quantized": 10, "co2": 15, "gossip": 25}


def parabola(training):
    loss = LOWEST_LOSSES[training.method] + math.log2(training.lr / BEST_RATES[training.method]) ** 2
    return Outcome(-loss if training.task.has_reward else loss)


@pytest.mark.parametrize("has_reward", [False, True])
def test_each_method_has_its_best_rate_but_quantized_has_ddps(tmp_path, has_reward):
    task = Task("toy", "toy", steps=1, batch_size=1, first_rate=1, has_reward=has_reward)
    study = Study(tmp_path / "outcomes.jsonl", parabola)
    assert {method: study.rate(task, method) for method in BEST_RATES} == BEST_RATES | {"quantized": 2}
    cells = tables.shares(study, [task]).splitlines()[-1].split(" | ")
    assert [cell.split()[0] for cell in cells[3:]] == ["0.90", "0.50", "−0.50"]


@pytest.mark.parametrize("sign", [1, -1])
def test_the_error_of_a_share_leaves_out_what_a_seed_does_to_all_methods(sign):
    alone, ddp, ours = ([sign * score for score in each] for each in ([20, 50], [10, 40], [11, 43]))
    assert tables.share_with_error(alone, ddp, ours) == pytest.approx((0.8, 0.1))


def test_stored_outcomes_need_no_training(tmp_path):
    path = tmp_path / "outcomes.jsonl"
    scores = Study(path, parabola).scores(TASKS[2], DDP)
    assert Study(path).scores(TASKS[2], DDP) == scores
    with pytest.raises(NotMeasured):
        Study(path).scores(TASKS[2], ALONE)


@pytest.mark.parametrize("table", [tables.shares, tables.noise])
def test_the_page_has_the_stored_outcomes(table):
    assert table(Study(), TASKS) in (ROOT / "docs/benchmarks.md").read_text()


@pytest.mark.slow
def test_in_every_task_a_layer_changes_the_result_a_little(tmp_path, downloads, capfd):
    pytest.importorskip("diffusers")
    with closing(Workers(str(tmp_path))) as workers:
        for task in TASKS:
            training = Training(task._replace(steps=6), DDP, task.first_rate / 4)
            exact = workers.train(training).score
            compressed = workers.train(training._replace(method="quantized")).score
            assert capfd.readouterr().err.count("quantized on 2 workers") == 1
            if not task.has_reward:  # a reward counts tokens, so two similar models can have the same
                assert compressed != exact
            assert compressed == pytest.approx(exact, rel=0.25)
