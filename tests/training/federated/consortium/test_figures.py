"""A federated run's closing figures are true, and one that diverges says so."""

import errno
import math
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, strategies as st
from safetensors.torch import load_file

from disttrain.federated.divergence import ROUNDS, DivergenceDetector
from tests.training.federated.consortium.study import NAMES, ONE_SUFFICES, answering, ended
from tests.waiting import wait_until

slow = pytest.mark.slow
TOO_FAST = ("federated.algorithm.name=fedadam", "federated.algorithm.server_lr=30", "federated.clip_norm=1")


@given(st.floats(-100, 100), st.lists(st.floats(-5, 5), max_size=30))
def test_noise_is_no_divergence_whatever_the_scale_of_the_loss(first, noise):
    watch = DivergenceDetector(first)
    for each in noise:
        watch.note(first + each * max(1, abs(first)))
        assert not watch.high_rounds


def test_a_spike_passes_and_no_model_on_the_way_up_is_sound():
    watch = DivergenceDetector(5.5)
    assert all(watch.note(loss) for loss in (5.0, 4.0, 3.0, 3.2))
    assert not any(watch.note(loss) for loss in (*[300.0] * (ROUNDS - 1), math.nan))
    assert watch.note(3.0)
    assert not any(watch.note(loss) for loss in (9.0, 40.0, *[30_000.0] * (ROUNDS - 1)))
    assert not watch.has_diverged
    watch.note(30_000.0)
    assert watch.has_diverged


@pytest.mark.parametrize("growth", [1.02, 1.1, 3])
def test_the_last_sound_model_of_a_slow_divergence_is_better_than_the_first(growth):
    watch, loss, sound = DivergenceDetector(2.3), 0.5, []
    while not watch.has_diverged:
        sound += [loss] * watch.note(loss)
        loss *= growth
    assert sound[-1] < 2


def test_harder_data_are_sound_after_a_while():
    watch = DivergenceDetector(2.3)
    assert [watch.note(loss) for loss in [0.5] * 50 + [1.5] * 50][-1]


def assert_is_sound(path):
    assert max(float(each.abs().max()) for each in load_file(path).values()) < 5


@pytest.mark.parametrize("rounds", [1, 20])
def test_a_simulation_that_diverges_is_not_finished(study, rounds):
    said = ended(study.start("simulation", "federated", "study.yaml", *TOO_FAST, f"federated.rounds={rounds}"), 1)
    assert f"by round {min(rounds, ROUNDS + 1)}. The last sound model is in runs/study/model.safetensors" in said
    assert "finished" not in said
    assert_is_sound(study.folder / "simulation/runs/study/model.safetensors")


@slow
def test_a_simulation_that_is_resumed_while_it_diverges_still_has_its_sound_model(study):
    command = "simulation", "federated", "study.yaml", *TOO_FAST, "federated.rounds=20", "run.directory=run"
    ended(study.start(*command, "training.stop_after=3"))
    assert "diverged" in ended(study.start(*command, "training.resume=auto"), 1)
    assert_is_sound(study.folder / "simulation/run/model.safetensors")


@slow
@pytest.mark.parametrize("rounds", [1, 20])
def test_a_real_run_that_diverges_ends_for_all_with_a_cure(study, rounds):
    owner, *sites = study.own(*TOO_FAST, f"federated.rounds={rounds}"), *map(study.join, NAMES)
    assert "smaller federated.lr" in ended(owner, 1)
    assert_is_sound(study.folder / "owner/runs/study/model.safetensors")
    for site in sites:
        assert "the run has diverged: the loss has grown from" in ended(site, 143)


def exaggerated(round, answer):
    answer.ledger.loss_sums.mul_(1e6)


def without_room_for_rounds():
    open_file = Path.open

    def failing(path, mode="r", *more, **options):
        if path.name == "rounds.jsonl" and mode == "a":
            raise OSError(errno.ENOSPC, "No space left on device")
        return open_file(path, mode, *more, **options)

    Path.open = failing


@slow
def test_neither_one_sites_loss_nor_its_full_disk_ends_anything(study):
    owner = study.own(f"federated.rounds={ROUNDS + 2}", "federated.min_completion=1")
    east = study.join("east", faults=[partial(answering, exaggerated), without_room_for_rounds])
    for each in (*map(study.join, NAMES[1:]), owner):
        ended(each)
    assert ended(east).count("rounds.jsonl is incomplete") == 1


def test_absent_sites_are_not_in_the_loss_and_lone_rounds_are_told(study):
    owner, east = study.own("federated.rounds=8", ONE_SUFFICES), study.join("east")
    others = [study.join(name, faults=[study.hold(4)]) for name in NAMES[1:]]
    wait_until(lambda: len(study.rounds) == 3, 60)
    for name in NAMES[1:]:
        study.revoke(name)
    told, said = ended(owner), ended(east)
    study.release()
    for each in others:
        ended(each, 2)
    assert study.summary("owner")["validation_loss"] == pytest.approx(study.summary("east")["validation_loss"])
    assert "validated by     1 of 3 sites" in told
    assert all("one site alone   made 5 of the 8 rounds" in each for each in (told, said))
    assert "--min-workers" not in told
