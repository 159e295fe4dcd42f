"""The benchmark tunes on its own seed, and keeps every method within its link."""

import math
import sys
from collections import defaultdict
from itertools import product
from statistics import fmean

import pytest
from torch import nn

from disttrain.core.quantities import PAYLOAD_SHARE
from disttrain.optim import MuonConfig
from disttrain.strategies.auto import speedup
from simulations.benchmarks.second_machine import methods, picture, speeds, tables, tasks
from simulations.benchmarks.second_machine.__main__ import main
from simulations.benchmarks.second_machine.study import SEEDS, NotMeasured, Study
from simulations.benchmarks.second_machine.training import Outcome, train
from simulations.shared.learning_rates import TUNING_SEED
from simulations.shared.side_by_side import optimizer_of_all

CASE = tasks.Case("scratch", "adamw", 8e-3)


def by_a_formula(training):
    """The loss falls by 0.1 for each doubling of the samples. Refining helps, at a rate far from the first one."""
    is_auto, refines = training.strategy == "name=auto", "refines" in training.strategy
    loss = 3 - 0.1 * math.log2(training.steps * training.machines) + 0.02 * is_auto - 0.05 * (refines or is_auto)
    return Outcome(loss + 0.055 * abs(math.log2(training.lr / 1e-3)) + training.seed, ending=200 * is_auto)


def test_tuning_sees_no_seed_of_the_tables_and_nothing_is_trained_twice(tmp_path):
    made, path = [], tmp_path / "outcomes"
    best = Study(path, lambda each: made.append(each) or by_a_formula(each)).tuned(methods.alone(CASE))
    assert {each.seed for each in made} == {TUNING_SEED} - set(SEEDS)
    assert len(set(made)) == len(made)
    assert best.lr == 1e-3
    assert "refines" in best.strategy
    assert Study(path, trainer=None).tuned(methods.alone(CASE)) == best
    with pytest.raises(NotMeasured):
        Study(path, trainer=None).repeated(best)


def test_share_and_speed_are_against_the_best_baselines(tmp_path):
    study = Study(tmp_path / "outcomes", by_a_formula)
    assert tables.TABLES["shares"].columns["quality, `auto` at 0.03 bits"](study, CASE) == "0.80 (0.80 to 0.80)"
    assert speeds.measured(study, study.tuned(methods.ddp(CASE))) == pytest.approx(2)
    assert speeds.measured(study, speeds.auto_at(study, CASE, methods.THIN)) == pytest.approx(2**0.8 / 1.1)


@pytest.fixture
def tiny(monkeypatch):
    settings = ("model.width=32", "model.layers=1", "model.heads=1", "data.sequence_length=8")
    monkeypatch.setitem(tasks.TASKS, "scratch", tasks.Task("tiny", settings, steps=40, samples=2, validation_samples=64))


def test_auto_learns_within_its_link(tiny):
    outcome = train(methods.candidate(CASE, "name=auto", budget=0.1))
    assert 0.07 < outcome.bits < 0.1 * PAYLOAD_SHARE
    assert 0.9 * outcome.period < outcome.ending < 3 * outcome.period
    assert outcome.loss < 4


@pytest.mark.slow
def test_averaging_once_learns_within_its_link(tiny):
    for outcome in map(train, methods.averaging_once(CASE)):
        assert 0 < outcome.bits < PAYLOAD_SHARE
        assert outcome.loss < math.log(256) - 0.1


def test_one_optimizer_for_several_copies_knows_each_output_layer():
    copies = [nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 8), nn.Linear(8, 16)) for _ in range(2)]
    (heads,) = [group["params"] for group in optimizer_of_all(MuonConfig(), copies).param_groups if group["role"] == "head"]
    assert list(map(id, heads)) == [id(each[2].weight) for each in copies]


def test_a_wider_model_takes_the_winner_of_half_its_width_at_half_the_rate(tmp_path):
    study, (_, narrow, wide) = Study(tmp_path / "outcomes", by_a_formula), tasks.GROWING
    assert study.tuned(methods.ddp(wide)) == study.tuned(methods.ddp(narrow))._replace(case=wide, lr=5e-4)
    assert wide.name not in (tmp_path / "outcomes").read_text()


@pytest.mark.slow
def test_a_compiled_model_learns_the_same(tiny):
    (training,) = methods.recipe(CASE)
    assert train(training, compiles=True).loss == pytest.approx(train(training).loss, abs=0.01)


@pytest.mark.parametrize("name", tables.TABLES)
def test_the_page_has_the_tables_of_the_stored_outcomes(name):
    table = tables.TABLES[name]
    if name == "speeds":  # the promises for other tasks need a download
        table = table._replace(cases=[case for case in table.cases if case.task == "scratch"])
    lines = table.text(Study(trainer=None)).splitlines()
    page = "".join((tasks.ROOT / each).read_text() for each in ("docs/benchmarks.md", "simulations/benchmarks/README.md"))
    rows, columns = (table.columns, table.cases) if table.is_transposed else (table.cases, table.columns)
    assert len(lines) == 2 + len(rows)
    assert lines[0].count("|") == 2 + len(columns)
    assert [line for line in lines if line not in page or tables.MISSING in line] == []


def test_without_transformers_the_command_names_the_extra_before_it_prints_a_table(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "transformers", None)
    monkeypatch.setattr(sys, "argv", ["second_machine", "--known"])
    with pytest.raises(SystemExit, match="2"):
        main()
    printed = capsys.readouterr()
    assert not printed.out
    assert "pip install '.[hf]'" in printed.err


@pytest.mark.parametrize("optimizer", speedup.SHARES)
def test_the_estimate_comes_from_the_stored_outcomes_and_is_within_15_percent_of_each(optimizer):
    study, shares = Study(trainer=None), defaultdict(list)
    for case, budget in product(tasks.CASES, (methods.WIDE, methods.THIN, methods.THINNEST)):
        training = speeds.auto_at(study, case, budget)
        period = study.repeated(training)[0].period
        estimate = speedup.speedup_of_rounds(2, 1.0, period, 1.03 / (PAYLOAD_SHARE * budget), optimizer, training.steps)
        assert estimate.is_measured or budget == methods.THINNEST
        if case.optimizer == optimizer and estimate.is_measured:
            shares[period].append(speeds.share_of_a_doubling(study, training))
            assert estimate.speedup == pytest.approx(speeds.measured(study, training), rel=0.15)
    assert tuple(shares) == speedup.PERIODS
    assert [fmean(each) for each in shares.values()] == pytest.approx(speedup.SHARES[optimizer], abs=0.006)


def test_the_stored_outcomes_make_the_picture(tmp_path):
    picture.draw(Study(trainer=None), tmp_path / "picture.png")
    assert (tmp_path / "picture.png").stat().st_size > 20_000
