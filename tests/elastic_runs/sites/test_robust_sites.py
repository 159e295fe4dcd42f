"""A coordinator with a robust mean, and real sites as threads."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from disttrain.cli.commands.running import _chosen_mean
from disttrain.core.errors import UserError
from disttrain.hub.averaging.robust_means import PLAIN, MeanConfig, StoredMeanConfig
from disttrain.hub.protocol.messages import Contribution, Mean, Record
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store import joining
from disttrain.launch import coordinator as coordinating
from tests.integrations.sites import WIDE, line as line, records, together

TRIMMED = MeanConfig(rule="trimmed")


@pytest.mark.parametrize("rule", ["trimmed", *(pytest.param(each, marks=pytest.mark.slow) for each in ("clipped", "plain"))])
def test_four_sites_outvote_one_that_climbs_the_loss_and_claims_all_weight(line, monkeypatch, rule):
    monkeypatch.setattr(coordinating, "open_store", joining.open_store)
    monkeypatch.setattr(coordinating, "start_cpu", lambda *_: None)
    threads, mean = ThreadPoolExecutor(1), _chosen_mean(rule=rule, max_weight=1.0 if rule == "clipped" else None)
    coordinator = threads.submit(coordinating.coordinate, joining.JoinLine.parse(line), mean=mean)
    threads.shutdown(wait=False)
    sound = WIDE | {"batch_size": 32, "period": 8, "fragments": 1, "steps": 96}
    climbing = {"batch_size": 10**6, "optimizer": lambda model: torch.optim.AdamW(model.parameters(), 1e-3, maximize=True)}
    sites = together(line, *[sound] * 4, sound | climbing)
    coordinator.result(30)
    assert len({each.digest for each in sites[:4]}) == 1
    assert sites[0].loss > 4 if rule == "plain" else sites[0].loss < 0.4  # it begins at 4
    assert any(each.mean and len(each.contributors) == 5 for each in records(line))  # the guards have let it pass


@pytest.fixture
def run_state(line):
    opened = RunState.open(joining.open_store(line), proposal=new_spec(1))
    yield opened
    opened.close()


def test_a_coordinator_without_options_keeps_the_runs_mean(run_state, caplog):
    spare = StoredMeanConfig(run_state, _chosen_mean(rule=None, trim=None))
    assert (spare.read(), caplog.text) == (PLAIN, "")
    StoredMeanConfig(run_state, TRIMMED)
    assert spare.read() == StoredMeanConfig(run_state, None).read() == TRIMMED
    assert "sites use the plain mean in rounds that they close themselves" in caplog.text
    StoredMeanConfig(run_state, _chosen_mean(rule="plain"))
    assert spare.read() == PLAIN


def test_rounds_with_too_few_working_sites_are_told_of_once(run_state, caplog):
    mean = StoredMeanConfig(run_state, TRIMMED)
    caplog.clear()
    for step, last in enumerate([1, 0, 0, 1, 1]):
        parts = tuple(Contribution(worker=worker, step=step, size=1) for worker in range(5))
        mean.note(Record(number=step, contributions=parts, mean=Mean(by=0, size=1, work=(1, 1, 1, 1, last))))
    assert caplog.messages == [
        "step 1: the trimmed mean needs 5 sites to outvote a broken one, and has 4; it protects less until more take part",
        "step 3: the trimmed mean has enough sites",
    ]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rule": "trimmed", "trim": 20.0}, "--trim should be less than 0.5, got 20"),
        ({"trim": 0.3}, "--trim has no effect on a plain mean"),
        ({"max_weight": 0.5}, "--max-weight should be greater than or equal to 1"),
    ],
)
def test_wrong_options_are_named(options, message):
    with pytest.raises(UserError, match=message):
        _chosen_mean(**options)
