"""Real sites give the simulation's weights, and with faults the simulator repeats their run."""

import json
import math
import signal
from functools import partial

import pytest
import torch

from disttrain.core import random
from disttrain.recording.report.page import render, site_table
from disttrain.recording.report.reading import read_run
from tests.training.federated.consortium.algorithms import BUILT_IN, SETTINGS
from tests.training.federated.consortium.study import (
    COMPRESSED,
    CRASHED,
    NAMES,
    ONE_SUFFICES,
    TWO_SUFFICE,
    answering,
    crash_at,
    ended,
    finish,
)
from tests.waiting import wait_until

slow = pytest.mark.slow


@slow
@pytest.mark.parametrize("name", BUILT_IN)
def test_every_algorithm_gives_the_simulations_weights(study, name):
    owner = study.own(f"federated.algorithm.name={name}", "federated.cohort=2", TWO_SUFFICE, *SETTINGS.get(name, []))
    finish(owner, *map(study.join, reversed(NAMES)))
    study.simulate()
    study.assert_one_model(*NAMES)
    for key in ("validation_loss", "bytes_up", "gradient_evaluations"):
        assert study.summary("owner")[key] == study.summary("simulation")[key]


def test_compressed_fedamd_equals_its_simulation_and_each_sees_its_figures(study):
    owner = study.own("federated.algorithm.name=fedamd", *COMPRESSED)
    told, *_, said = finish(owner, study.join("south"), study.join("north"), study.join("east", "--alone"))
    study.simulate()
    study.assert_one_model(*NAMES)
    assert [sorted(each) for each in study.rounds] == [[0, 1, 2]] * 5
    assert study.owner.text() in told
    assert not [path for path in study.folder.glob("owner/runs/**/*.*") if study.owner.text().encode() in path.read_bytes()]
    losses = [study.summary(name)["validation_loss"] for name in NAMES]
    report = read_run(study.folder / "owner/runs/study")
    expected = [(name, f"{loss:.4f}", "1–5") for name, loss in zip(NAMES, losses, strict=True)]
    assert [(row[0], row[1], row[-1]) for row in site_table(report)[1:]] == expected
    assert "<td>north</td>" in render([report])
    titles, own = site_table(read_run(study.folder / "east/runs/study-east"))
    assert (titles[2], own[1], own[-1]) == ("Trained alone", *expected[0][1:])
    assert f"trained alone, {own[2]}" in said
    for line, known in ((study.owner.text(), losses), (study.lines["east"], [losses[0], None, None])):
        status = json.loads(study.start("east", "status", line, "--json").communicate(60)[0])
        assert (status["state"], status["step"]) == ("finished", 5)
        assert {each["name"]: each["validation_loss"] for each in status["sites"]} == dict(zip(NAMES, known, strict=True))


@slow
@pytest.mark.parametrize("is_after", [False, True])
def test_crashes_of_owner_and_site_lose_no_state(study, is_after):
    settings = ("federated.algorithm.name=scaffold", "federated.min_completion=1", *COMPRESSED)
    owner = study.own(*settings, faults=[partial(crash_at, "record/2", is_after)])
    east, *others = study.join("east", faults=[partial(crash_at, "round/4/from/", is_after)]), *map(study.join, NAMES[1:])
    ended(owner, CRASHED)
    owner = study.own()
    ended(east, CRASHED)
    finish(study.join("east"), owner, *others)
    assert [sorted(each) for each in study.rounds] == [[0, 1, 2]] * 5
    study.repeat()
    study.assert_one_model(*NAMES)


def test_a_site_that_comes_back_with_other_rows_is_noticed_and_one_with_another_model_is_told_where(study):
    settings = "federated.algorithm.name=scaffold", "federated.weighting=rows", "federated.min_completion=1"
    owner = study.own(*settings, "federated.clients=2", "federated.cohort=2", TWO_SUFFICE, "federated.rounds=3")
    east, north = study.join("east", faults=[partial(crash_at, "round/2/from/", False)]), study.join("north")
    ended(east, CRASHED)
    assert "has the shape [" in ended(study.join("east", "model.width=32"), 2)
    rows = study.folder / "east/ours.jsonl"
    rows.write_text(rows.read_text().replace('"0"', '"1"'))
    said, told, _ = finish(study.join("east"), owner, north)
    assert "this site has other data than before" in said
    assert told.count("has other data than before") == told.count("site east has other data") == 1


@pytest.mark.parametrize(
    ("settings", "cure"),
    [
        (["federated.cohort=2"], "set federated.min_sites=2, with which each site of a pair can work out"),
        (["federated.algorithm={name: fedamd, variant: paper}"], "federated.min_sites=1"),
    ],
)
def test_a_study_with_means_of_fewer_than_three_is_refused_at_once(study, settings, cure):
    assert cure in ended(study.own(*settings), 2)
    assert not (study.folder / "owner/runs").exists()


@slow
def test_two_of_three_sites_get_no_mean_and_wait_for_the_third(study):
    owner = study.own("federated.waiting={name: deadline, seconds: 1s}", "launch.timeout=9s")
    east, *others = study.join("east", faults=[partial(crash_at, "round/3/from/", False)]), *map(study.join, NAMES[1:])
    ended(east, CRASHED)
    wait_until(lambda: "round 3 needs 3 of the sites" in owner.errors_so_far(), 60)
    finish(study.join("east"), owner, *others)
    assert [sorted(each) for each in study.rounds] == [[0, 1, 2]] * 5


def spoiled(round, answer):
    for part in answer.reply.values():
        part.values.mul_({2: math.nan, 3: 1e4}.get(round, 1))


@slow
def test_a_broken_and_a_late_site_keep_their_states_and_the_run_is_repeated(study):
    deadline = "federated.waiting={name: deadline, seconds: 3s}"
    owner = study.own("federated.algorithm.name=feddyn", "federated.rounds=8", deadline, TWO_SUFFICE)
    sites = (
        study.join("east", faults=[partial(answering, spoiled)]),
        study.join("north", faults=[study.hold(5)]),
        study.join("south"),
    )
    wait_until(lambda: len(study.rounds) >= 5)
    study.release()
    _, east, north, _ = finish(owner, *sites)
    assert [{0, 1, 2} - set(each) for each in study.rounds] == [set(), {0}, {0}, set(), {1}, set(), set(), set()]
    assert "round 2: this site's update is not finite" in east
    assert "round 5: this site's update is late" in north
    study.repeat()
    study.assert_one_model(*NAMES)


@slow
def test_a_site_is_added_and_another_revoked(study):
    """The newcomer is too late to replay the rounds, so it loads a snapshot."""
    owner = study.own("federated.rounds=16", "federated.min_completion=1", *COMPRESSED)
    east, north, south = study.join("east"), study.join("north", faults=[study.hold(12)]), study.join("south")
    wait_until(lambda: len(study.rounds) == 11)
    study.revoke("north")
    study.release()
    assert "revoked" in ended(north, 2)
    finish(study.join("west"), owner, east, south)
    assert [sorted(each) for each in study.rounds] == [[0, 1, 2]] * 11 + [[0, 2, 3]] * 5
    study.repeat("federated.clients=4", "data.paths=[east.jsonl, north.jsonl, south.jsonl, west.jsonl]")
    study.assert_one_model("east", "south", "west")


@slow
def test_a_dead_cohort_is_drawn_again_and_its_site_gets_the_result_after_the_end(study):
    owner = study.own("federated.cohort=1", ONE_SUFFICES, "federated.participation.name=cyclic", "launch.timeout=9s", *COMPRESSED)
    east = study.join("east", faults=[partial(answering, die)])
    said, *_ = finish(owner, *map(study.join, NAMES[1:]))
    ended(east, -signal.SIGKILL)
    assert "site east is lost" in said
    assert all(each in ([1], [2]) for each in study.rounds)
    ended(study.join("east"))
    study.repeat()
    study.assert_one_model(*NAMES)


@slow
def test_a_dead_site_costs_two_short_deadlines(study):
    owner = study.own("federated.waiting={name: deadline, seconds: 2s}", TWO_SUFFICE)
    study.join("east", faults=[partial(answering, die)])
    said, *_ = finish(owner, *map(study.join, NAMES[1:]))
    assert "step 2: site east is lost: it has missed two deadlines" in said
    assert study.summary("owner")["clients_lost"] == 2


def draw_other_weights():
    random.seed_model = torch.manual_seed


def die(round, answer):
    signal.raise_signal(signal.SIGKILL)


@slow
def test_a_robust_mean_is_the_simulations_also_if_a_site_has_drawn_other_weights(study):
    names = [*NAMES, "west", "yonder"]
    owner = study.own("federated.clients=5", "federated.cohort=5", "federated.mean.rule=trimmed", *COMPRESSED)
    finish(owner, study.join("east", faults=[draw_other_weights]), *map(study.join, names[1:]))
    study.simulate(f"data.paths={[f'{name}.jsonl' for name in names]}")
    study.assert_one_model(*names)


@slow
def test_mistakes_lose_nothing_and_stop_ends_the_run_with_one_model(study):
    settings = ("federated.algorithm.name=scaffold", "federated.rounds=1000", "federated.min_completion=1")
    owner, (east, *others) = study.own(*settings), map(study.join, NAMES)
    wait_until(lambda: len(study.rounds) > 2)
    east.terminate()
    assert "The same command continues" in ended(east, 143)
    assert "no other can join" in ended(study.join("west"), 2)
    assert "other shapes" in ended(study.join("east", "model.width=32"), 2)
    assert "needs this site's state" in ended(study.join("east", "run.directory=empty"), 2)
    assert "another process has the run" in ended(study.own(), 2)
    assert "this is a federated run" in ended(study.start("owner", "coordinate", study.owner.text()), 2)
    owner.terminate()
    ended(owner, 143)
    assert "federated.lr: 0.1 there, 0.2 here" in ended(study.own(*settings, "federated.lr=0.2"), 2)
    made, programs = len(study.rounds), [study.own(*settings), study.join("east"), *others]
    wait_until(lambda: len(study.rounds) > made + 1)
    said = ended(study.start("owner", "stop", study.owner.text()))
    for each in programs:
        ended(each, 143)
    assert f"was stopped at step {len(study.rounds)}. 3 sites have ended there." in said
    study.repeat()
    study.assert_one_model(*NAMES)


def test_an_owner_who_continues_a_run_of_the_papers_fedamd_keeps_it(study):
    paper = "federated.algorithm={name: fedamd, variant: paper, large_batch: all, step_norm: null, probability: 0.5}"
    for settings in (paper, "federated.algorithm.name=fedamd"):
        owner = study.own(settings, ONE_SUFFICES)
        owner.terminate()
        said = ended(owner, 143)
    assert "federated.algorithm.variant stays paper" in said
    assert "probability: 0.5" in (study.folder / "owner/runs/study/config.yaml").read_text()
