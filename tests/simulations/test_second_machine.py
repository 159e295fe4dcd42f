"""The benchmark tunes on its own seed, and keeps every method within its link."""

import math

import pytest

from disttrain.quantities import PAYLOAD_SHARE
from simulations.benchmarks.second_machine import methods, picture, speeds, tables, tasks
from simulations.benchmarks.second_machine.study import SEEDS, NotMeasured, Study
from simulations.benchmarks.second_machine.training import Outcome, train
from simulations.shared.learning_rates import TUNING_SEED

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
    assert tables.TABLES["thin"].columns["`auto`"](study, CASE) == "0.80 (0.80 to 0.80)"
    assert speeds.measured(study, methods.ddp(CASE)) == pytest.approx(2)
    assert speeds.measured(study, methods.auto(CASE, methods.THIN)) == pytest.approx(2**0.8 / 1.1)


def test_sparse_loco_has_as_many_steps_as_fit_beside_its_exchanges():
    assert [each.steps for each in methods.sparse_loco(CASE, methods.THIN)] == [1232, 1527, 1516]


@pytest.fixture
def tiny(monkeypatch):
    settings = ("model.width=32", "model.layers=1", "model.heads=1", "data.sequence_length=8")
    monkeypatch.setitem(tasks.TASKS, "scratch", tasks.Task("tiny", settings, steps=40, samples=2, validation_samples=64))


def test_auto_learns_within_its_link(tiny):
    outcome = train(*methods.auto(CASE, 0.1))
    assert 0.07 < outcome.bits < 0.1 * PAYLOAD_SHARE
    assert 0.9 * outcome.period < outcome.ending < 3 * outcome.period
    assert outcome.loss < 4


@pytest.mark.slow
@pytest.mark.parametrize("name", methods.RIVALS)
def test_every_rival_learns_within_its_link(tiny, name):
    for outcome in map(train, methods.RIVALS[name](CASE, methods.WIDE)):
        assert 0 < outcome.bits < PAYLOAD_SHARE
        assert outcome.loss < math.log(256) - 0.1


def test_the_page_has_the_tables_of_the_stored_outcomes():
    page = (tasks.ROOT / "docs/explanations/second_machine.md").read_text()
    for name in ("thin", "wide", "rates"):
        assert tables.TABLES[name].text(Study(trainer=None)) in page


def test_the_stored_outcomes_make_the_picture(tmp_path):
    picture.draw(Study(trainer=None), tmp_path / "picture.png")
    assert (tmp_path / "picture.png").stat().st_size > 20_000
