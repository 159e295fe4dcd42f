"""A federated run says at its start if its hub is too small, and ends with a model on one that has become full."""

import os
import re
from contextlib import closing, suppress
from itertools import count

import pytest

from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.stopping import stop
from disttrain.hub.server.handlers import Limits
from disttrain.hub.store.joining import OwnHub, open_store
from disttrain.recording.status.watch import fetch_view
from disttrain.worlds.process.shutdown import STOPPED
from tests.training.federated.consortium.study import COMPRESSED, NAMES, ended
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
BRISK = Timeouts(silence=2)
SETTINGS = ("federated.min_completion=1", "launch.timeout=9s")


def with_limit(study, disk_bytes):
    study.hub.close()
    study.hub = OwnHub("127.0.0.1", study.folder / "hub", Limits(disk_bytes=disk_bytes))
    return closing(study.hub)


def fill(study, but=0):
    """Lets another run take all room, except so many bytes."""
    disk = study.hub.disk
    disk.add_run("other")
    disk.create("other", "spare", bytes(but))
    with suppress(OSError):
        for number in count():
            disk.create("other", str(number), b"")
    disk.forget("other", "spare")


def test_a_hub_that_is_too_small_is_refused_and_a_larger_one_goes_on(study):
    with with_limit(study, 200_000):
        owner, sites = study.own(*SETTINGS), [study.join(name) for name in NAMES]
        said = ended(owner, 2)
        assert "for the replies of 3 sites and the means of 3 rounds, but the hub holds at most 200.0 kB" in said
    with with_limit(study, 10**6):
        for program in (study.own(), *sites):
            ended(program)
    assert study.summary("owner")["steps"] == 5


@pytest.mark.parametrize(("but", "more"), [(0, ()), (0, COMPRESSED), (115_000, ())], ids=["replies", "compressed", "mean"])
def test_stop_ends_a_run_on_a_full_hub_with_the_model_of_its_last_record(study, but, more):
    with with_limit(study, 10**6):
        owner = study.own(*SETTINGS, *more)
        sites = [study.join(name, faults=[study.hold(4)]) for name in NAMES]
        rounds = study.folder / "hub/runs" / study.owner.run / "round"
        wait_until(lambda: len(study.rounds) == 3 and not (rounds / "3/from").exists())
        fill(study, but)
        study.release()
        wait_until(lambda: fetch_view(open_store(study.owner), BRISK).state == "hub_full")
        outcome = stop(open_store(study.owner), Timeouts(silence=6))  # a busy machine needs seconds to read the records
        assert outcome.is_over
        ended(owner, STOPPED)
        for site in sites:
            assert "because its hub is full" in ended(site, STOPPED)
        steps = study.summary("owner")["steps"]
        assert steps == fetch_view(open_store(study.owner), BRISK).step
        assert steps in ((3, 4) if more else (3,))  # a round without a change needs no room, and may close before the end
        assert re.search(f"stopped at step [3{steps}] without a last round", outcome.text)
    study.simulate("federated.rounds=3")
    study.assert_one_model()


def test_sites_end_with_the_run_although_a_full_hub_refuses_their_last_metrics(study):
    with with_limit(study, 10**6):
        owner = study.own(*SETTINGS)
        sites = [study.join(name, faults=[study.hold(6)]) for name in NAMES]
        rounds = study.folder / "hub/runs" / study.owner.run / "round"
        wait_until(lambda: len(study.rounds) == 5 and not (rounds / "5/from").exists())
        fill(study)
        study.release()
        said = [ended(program) for program in (owner, *sites)]
    assert "step 5: site east is lost" in said[0]
    study.simulate()
    study.assert_one_model(*NAMES)


def test_the_result_reaches_the_owners_folder_if_the_hub_has_no_room_for_it(study):
    with with_limit(study, 10**6):
        owner = study.own(*SETTINGS)
        sites = [study.join(name, faults=[study.hold(6)]) for name in NAMES]
        rounds = study.folder / "hub/runs" / study.owner.run / "round"
        wait_until(lambda: len(study.rounds) == 5 and not (rounds / "5/from").exists())
        fill(study, but=30_000)
        study.release()
        assert "no room for the result" in ended(owner)
        for site in sites:
            ended(site)
    study.simulate()
    study.assert_one_model(*NAMES)
    assert "result" not in os.listdir(rounds.parent)


def test_status_has_the_summarys_validation_loss_without_a_revoked_site(study):
    owner = study.own("federated.min_sites=2")
    sites = [study.join("east"), study.join("south")]
    study.join("north", faults=[study.hold(4)])
    wait_until(lambda: len(study.rounds) == 3)
    ended(study.start("owner", "revoke", study.owner.text(), "north"))
    for program in (owner, *sites):
        ended(program)
    view, summary = fetch_view(open_store(study.owner)), study.summary("owner")
    assert (view.validation_step, view.validation_sites, summary["validating_sites"]) == (5, 2, 2)
    assert view.validation_loss == pytest.approx(summary["validation_loss"], rel=1e-12)
