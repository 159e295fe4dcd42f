"""A federated run outlives its hub's disk, address and backups, and ends with bitwise the weights of a run without faults."""

import random
import re
import shutil
import time
from functools import partial

import pytest
from safetensors.torch import load_file

from disttrain.hub.store.joining import OwnHub
from tests.hub.store.backups import only_its_identity
from tests.training.federated.consortium.study import COMPRESSED, NAMES, answering, ended, slowly
from tests.waiting import wait_until

slow = pytest.mark.slow
WITH_STATES = ("federated.algorithm.name=scaffold", "federated.min_completion=1")


def begin(study, *settings, faults=()):
    return [study.own(*settings), *(study.join(name, faults=faults) for name in NAMES)]


def reach(study, rounds):
    wait_until(lambda: len(study.rounds) >= rounds, 120)


def end_as_without_faults(study, programs):
    said = [ended(each) for each in programs]
    study.simulate()
    study.assert_one_model(*NAMES)
    return said


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=slow) for seed in range(1, 4))])
def test_whenever_the_hub_is_put_back_to_whatever_time_at_most_the_round_in_progress_is_lost(study, seed):
    """Nobody restarts a process. A backup is from any moment, perhaps made while the hub wrote, or has no run at all."""
    draw = random.Random(seed)
    losses = 2 if seed == 0 else 5
    last = 4 * losses
    settings = (f"federated.rounds={last}", *WITH_STATES, *COMPRESSED * (seed % 2))
    owner = study.own(*settings)
    backups = [only_its_identity(study.hub_folder, study.folder / "empty"), study.back_up()]
    sites = [study.join(name, faults=[partial(answering, slowly, 0.1), study.hold(last)]) for name in NAMES]
    for loss in range(losses):
        for _ in range(2):
            reach(study, min(len(study.rounds) + 1, last - 1))
            time.sleep(draw.uniform(0, 0.05))
            backups.append(study.back_up(is_atomic=draw.random() < 0.5))
        study.put_back(draw.choice(backups if loss else backups[:2]))
    study.release()
    said, *_ = end_as_without_faults(study, [owner, *sites])
    assert "so it goes on from runs/study" in said
    steps = [int(each) for each in re.findall(r'"step": (\d+)', (study.folder / "owner/runs/study/rounds.jsonl").read_text())]
    assert steps == sorted(steps), "the owner has gone back"
    assert len(steps) <= last + losses


@slow
@pytest.mark.parametrize("what", ["lost", "moved"])
def test_the_same_command_continues_at_another_address_and_the_folder_has_a_model_meanwhile(study, what):
    programs = begin(study, "federated.rounds=9", *WITH_STATES, faults=[study.hold(6)])
    wait_until(lambda: any(study.hub_folder.glob("runs/*/record/5")), 120)
    for each in programs:
        each.kill()
        each.communicate(10)
    study.release()
    if what == "lost":
        study.put_back(None)
    else:
        port = study.hub.port
        study.hub.close()
        study.hub = OwnHub("127.0.0.1:0", study.hub_folder)
        assert study.hub.port != port
    ended(study.start("owner", "export", "runs/study"))
    ended(study.start("owner", "evaluate", "runs/study", "../east/ours.jsonl"))
    weights = f"training.initial_weights={study.folder / 'owner/runs/study'}"
    alone = "federated={clients: 1, cohort: 1, rounds: 1}", "data.paths=[ours.jsonl]"
    ended(study.start("west", "federated", "../simulation/study.yaml", *alone, weights))
    owner = study.own()
    (ending,) = re.findall(r"ends it with (@\S+)", owner.errors_so_far())
    study.lines = {name: line.partition("@")[0] + ending for name, line in study.lines.items()}
    said, *_ = end_as_without_faults(study, [owner, *map(study.join, NAMES)])
    assert "continuing after round 5" in said
    assert not (study.folder / "owner/runs/study-2").exists()


@slow
def test_the_order_in_which_sites_come_back_to_an_open_round_changes_no_bit(study):
    owner, *sites = begin(study, "federated.rounds=3", *WITH_STATES, faults=[study.hold(2)])
    wait_until(lambda: any(study.hub_folder.glob("runs/*/call/1")), 120)
    for each in sites:
        each.kill()
        each.communicate(10)
    study.release()
    for back, name in enumerate(NAMES, 1):
        sites[back - 1] = study.join(name)
        wait_until(
            lambda n=back: len(study.rounds) > 1 or len(list(study.hub_folder.glob("runs/*/round/2/from/*/head"))) == n, 120
        )
    end_as_without_faults(study, [owner, *sites])
    assert study.rounds[1] != sorted(study.rounds[1]), "the sites were to come back in another order than the draw's"


@slow
def test_a_revocation_outlives_a_backup_and_nobody_waits_for_that_site(study):
    owner, east, north, south = begin(study, "federated.rounds=8", "federated.min_sites=2", faults=[study.hold(4)])
    reach(study, 3)
    backup = study.back_up()
    study.revoke("north")
    north.kill()
    study.put_back(backup)
    study.release()
    reach(study, 4)
    assert "has revoked site north" in ended(study.join("north"), 2)
    for each in (owner, east, south):
        ended(each)
    assert not any(1 in each for each in study.rounds[4:])


@slow
def test_in_a_new_log_too_the_reply_of_a_revoked_site_does_not_count(study):
    owner = study.own("federated.rounds=4", "federated.min_sites=2")
    east, north = study.join("east"), study.join("north")
    south = study.join("south", faults=[study.hold(2), study.hold(3, "later")])
    reach(study, 1)
    study.put_back(only_its_identity(study.hub_folder, study.folder / "empty"))
    study.release()
    wait_until(lambda: len(list(study.hub_folder.glob("runs/*/again/*/round/3/from/*/head"))) == 2, 120)
    study.revoke("north")
    study.release("later")
    for each, code in ((owner, 0), (east, 0), (south, 0), (north, 2)):
        ended(each, code)
    assert [sorted(each) for each in study.rounds[2:]] == [[0, 2]] * 2


@slow
def test_an_owner_that_is_older_than_its_hub_goes_back_only_if_told_to_and_sites_keep_the_newer_model(study):
    owner, *sites = begin(
        study, "federated.rounds=8", "federated.min_completion=1", faults=[study.hold(3), study.hold(7, "later")]
    )
    reach(study, 2)
    wait_until((study.folder / "owner/runs/study/checkpoints/round_2_by_0.safetensors").exists)
    old = shutil.copytree(
        study.folder / "owner/runs/study/checkpoints", study.folder / "old", ignore=shutil.ignore_patterns(".*")
    )
    study.release()
    reach(study, 6)
    wait_until(
        lambda: all('"round": 6' in (study.folder / f"{name}/runs/study-{name}/rounds.jsonl").read_text() for name in NAMES)
    )
    for each in (owner, *sites):
        each.terminate()
    study.release("later")
    for each in (owner, *sites):
        ended(each, 143)
    newer = load_file(study.folder / "east/runs/study-east/model.safetensors")
    shutil.rmtree(study.folder / "owner/runs/study/checkpoints")
    old.rename(study.folder / "owner/runs/study/checkpoints")
    assert re.search(r"up to round 6, .* only up to round 2: .*remove-run", ended(study.own(), 2))
    ended(study.start("owner", "remove-run", study.hub.address, study.owner.text(), "--force"))
    _, east, *_ = end_as_without_faults(study, [study.own(), *map(study.join, NAMES)])
    assert "the owner goes on after round 2, although this site has seen round 6" in east
    kept = load_file(study.folder / "east/runs/study-east/earlier_model.safetensors")
    assert all(kept[name].equal(newer[name]) for name in newer)
