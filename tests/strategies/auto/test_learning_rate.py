"""The advised learning rate is within a factor of 2 of the best one that was measured."""

import pytest
from hypothesis import given, strategies as st

from disttrain.strategies.auto.speedup import RateFactors
from disttrain.strategies.optimizer_kind import Steps
from simulations.benchmarks import many_sites_loss
from simulations.benchmarks.second_machine import methods, tasks
from simulations.benchmarks.second_machine.study import Study


def advised(workers, task, optimizer):
    factors = RateFactors.of(workers, Steps.NORMALISED if optimizer == "adamw" else Steps.ISOTROPIC, task == "lora")
    return factors.from_scratch if task == "scratch" else factors.fine_tuning


@pytest.mark.parametrize("case", tasks.CASES, ids=lambda case: case.name)
def test_for_a_pair(case):
    study = Study(trainer=None)
    rate = study.tuned(methods.recipe(case)).lr * advised(2, case.task, case.optimizer)
    for budget in methods.THIN, methods.WIDE:
        assert rate / 2 <= study.tuned(methods.auto(case, budget)).lr <= 2 * rate


def test_for_a_real_model():
    study = Study(trainer=None)
    best = study.tuned(methods.auto(tasks.REAL, methods.WIDE)).lr
    assert best == study.tuned(methods.recipe(tasks.REAL)).lr * advised(2, "lora", "adamw")


@pytest.mark.parametrize("name", many_sites_loss.TASKS)
def test_for_32_sites(name):
    task = many_sites_loss.TASKS[name]
    rate = task.rates[1] * (advised(32, "scratch", name) if name in ("muon", "adamw") else advised(32, name, "adamw"))
    assert rate / 2 <= task.our_rate <= 2 * rate


@given(st.floats(1, 1000), st.floats(1, 10), st.sampled_from([Steps.NORMALISED, Steps.ISOTROPIC]), st.booleans())
def test_more_workers_never_get_a_lower_rate_or_one_beyond_the_measured(speed, more, steps, has_adapters):
    few, many = (RateFactors.of(each, steps, has_adapters) for each in (speed, speed * more))
    assert 1 <= few.fine_tuning <= many.fine_tuning <= 4
    assert has_adapters or 0.5 <= few.from_scratch <= many.from_scratch <= 2


def test_adapters_get_one_factor():
    advice = RateFactors.of(2, Steps.NORMALISED, has_adapters=True).advice(2)
    assert advice == "the best learning rate for 2 workers is about 2 times that of one machine"
