"""``disttrain status`` tells who trains from the log alone, and writes nothing."""

import json
import socket
from pathlib import Path
from typing import get_args

import pytest

from disttrain.cli import main
from disttrain.core.errors import UserError
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.messages import (
    PROTOCOL,
    Contribution,
    Mean,
    Notice,
    Progress,
    Record,
    RefusedPayload,
    RunSpec,
    Validation,
)
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from disttrain.recording.status.text import status
from disttrain.recording.status.view import RunCondition, SiteCondition
from disttrain.recording.status.watch import fetch_view
from tests.hub.protocol.workers import QUICK, RealClock, Run
from tests.hub.protocol.written_runs import PATIENT, beating, record_of, with_records, written
from tests.hub.store.memory import FaultyStore, MemoryStore

ROOT = Path(__file__).parents[3]


def test_a_validation_has_its_step_for_the_last_one_comes_after_all_rounds():
    store = written([("done", 0, "")])
    part = Contribution(worker=0, step=600, size=0, progress=Progress(validation=Validation(step=500, samples=28, loss=0.5)))
    store.create("record/1", Record(number=1, contributions=[part], members=[0], notices=1).encode())
    assert "0.5000 on 28 samples, at step 500" in status(store, QUICK)


def test_every_worker_has_a_line_and_a_run_of_dead_workers_is_not_called_training():
    notices = [("hello", None, "home\x1b[0m"), ("hello", None, "cloud"), ("load", 3, ""), ("gone", 2, "out of\nmemory")]
    store = written(notices, [[0, 1, 2]] * 40 + [[0, 1]] * 15 + [[0]] * 5, lost={1: "it fell silent"}, loading={3: 59})
    before = dict(store.shared.objects)
    assert status(store, QUICK).splitlines() == [
        "No worker shows life. Workers that are starting, asleep or cut off may still come.",
        "Step 480, 60 exchanges, loss 2.0000.",
        "",
        "site  host      recent exchanges  state",
        "0     office    50 of 50          silent",
        "1     office    45 of 50          lost: it fell silent",
        "2     office    30 of 50          gone: out of memory",
        "3     home [0m  0 of 50           loads a snapshot",
        "4     cloud     0 of 50           is joining",
    ]
    assert store.shared.objects == before


@pytest.mark.parametrize(
    ("kind", "newest", "words"),
    [
        ("done", {}, "has finished"),
        ("done", {"stop_at": 8, "finished": True}, "has finished"),
        ("done", {"stop_at": 8}, "was stopped"),
        ("halt", {}, "was stopped"),
    ],
)
def test_an_end_is_told_from_a_stop(kind, newest, words):
    assert status(written([(kind, 0, "")], [[0]], **newest), QUICK).startswith(f"The run {words}.")


def test_a_federated_run_without_sites_waits_and_is_not_called_silent():
    store = MemoryStore()
    store.create("run", RunSpec(protocol=PROTOCOL, founders=0, place="p", host="office", config="federated: {}").encode())
    view = fetch_view(store, QUICK)
    assert view.state == "waiting"
    assert "federated.clients" in view.says


def test_workers_that_wait_are_told_from_workers_that_train():
    run = Run(1, rounds=10**9, least=2).start()
    try:
        assert status(MemoryStore(run.shared), Timeouts(silence=4), run.clock).splitlines()[:2] == [
            "The run waits until 2 workers are there.",
            "Nothing has been exchanged yet.",
        ]
    finally:
        run.workers[0].store.close()
    run = Run(2, rounds=10**9, clock=RealClock()).start()
    try:
        lines = status(MemoryStore(run.shared)).splitlines()
    finally:
        run.rounds = 0
        for worker in run.workers:
            worker.store.close()
    assert lines[0] == "The run is training."
    assert lines[4].endswith("trains")


def test_a_line_without_a_run_or_a_hub_is_the_users_mistake():
    with pytest.raises(UserError, match="there is no run for this line"):
        status(MemoryStore(), QUICK)
    store = FaultyStore(written())
    store.down = True
    with pytest.raises(UserError, match="the request was lost"):
        status(store, QUICK)


def test_the_coordinator_late_sites_refusals_bytes_and_a_stop_are_told():
    store = written([("coordinates", None, "relay"), ("stop", None, "laptop")])
    led = {"author": None, "coordinator": 0, "mean": Mean(by=0, size=500_000), "notices": 2}
    refused = [RefusedPayload(worker=2, step=24, reason="not finite")]
    with_records(store, [record_of(1), record_of(2, **led), record_of(3, [0], late={1: (0,)}, refused=refused, **led)])
    with beating(store, 4):
        assert status(MemoryStore(store.shared), PATIENT).splitlines() == [
            "The run is stopping.",
            "Step 24, 3 exchanges, loss 2.0000.",
            "",
            "site  host    recent exchanges  state",
            "0     office  3 of 3            trains",
            "1     office  2 of 3, 1 late    is late: its work travels with its next update",
            "2     office  2 of 3            is left out: its update is not finite",
            "",
            "In an exchange, a site sends 1.0 MB and receives 1.1 MB.",
            "A coordinator on relay closes the rounds.",
            "A stop was asked for on laptop.",
        ]
    store.create("notice/2", Notice(kind="resigns", nonce="n", text="0").encode())
    view = fetch_view(store, QUICK)
    assert view.coordinator is None
    assert [(site.sent_bytes, site.received_bytes) for site in view.sites] == [(3e6, 3e6), (2e6, 3e6), (3e6, 3e6)]


@pytest.mark.parametrize(("clocks", "left"), [((1e9, 1e9 + 3600), 180), (None, None)], ids=["an hour apart", "an older protocol"])
def test_the_time_left_does_not_rest_on_equal_clocks(clocks, left):
    times = {number: clocks[number % 2] + 2 * number if clocks else 0 for number in range(1, 11)}
    store = with_records(written(), [record_of(each, steps=800, author=each % 2, time=time) for each, time in times.items()])
    with beating(store, 11):
        assert fetch_view(MemoryStore(store.shared), PATIENT).seconds_left == left


@pytest.mark.parametrize(("samples", "pooled"), [((10, 30), 1.75), ((0, 0), 2.0)], ids=["own data", "shared data"])
def test_the_runs_validation_loss_is_that_of_all_samples(samples, pooled):
    figures = [Validation(step=4, samples=samples[0], loss=1.0), Validation(step=8, samples=samples[1], loss=2.0)]
    parts = [Contribution(worker=each, step=8, size=0, progress=Progress(validation=figures[each])) for each in (0, 1)]
    view = fetch_view(with_records(written([("done", 0, "")]), [Record(number=1, contributions=parts)]), QUICK)
    assert (view.validation_loss, view.curves.validation) == (pooled, [(8, pooled)])
    assert [site.validation_loss for site in view.sites] == [1.0, 2.0, None]


@pytest.mark.parametrize(("config", "loss", "sites"), [("", 2.5, 2), ("model: {}", 2.0, 1)], ids=["scripts", "a config"])
def test_the_figure_of_an_absent_site_stays_out_of_the_runs(config, loss, sites):
    """Site 0 leaves. Site 2 stays with its old figure, as a script may that validates seldom."""

    def record(number, figures):
        rides = {worker: Validation(step=step, samples=10, loss=loss) for worker, (step, loss) in figures.items()}
        parts = [Contribution(worker=w, step=8 * number, size=0, progress=Progress(validation=v)) for w, v in rides.items()]
        return Record(number=number, contributions=parts)

    store = written([("done", 0, "")])
    store.shared.objects["run"] = RunSpec(protocol=PROTOCOL, founders=3, place="p", host="office", config=config).encode()
    records = [record(1, {0: (8, 9.0), 1: (8, 3.0), 2: (8, 3.0)}), record(2, {1: (16, 2.0), 2: (8, 3.0)})]
    view = fetch_view(MemoryStore(with_records(store, records).shared), QUICK)
    assert (view.validation_loss, view.validation_sites, view.curves.validation) == (loss, sites, [(8, 5.0), (16, loss)])
    assert view.sites[0].validation_loss == 9.0
    assert f"validation loss {loss:.4f} at step 16 by {sites} of 3 sites" in status(store, QUICK)


def command(capsys, *arguments):
    with pytest.raises(SystemExit) as end:
        main(["status", *arguments])
    return end.value.code, *capsys.readouterr()


def test_the_command_gives_json_and_says_when_the_hub_has_ended(capsys, tmp_path):
    with OwnHub("127.0.0.1", tmp_path) as hub:
        line = new_line(hub.address)
        with open_store(line) as store:
            for name, data in written([("done", 0, "")], [[0, 1]], steps=8).shared.objects.items():
                store.create(name, data)
        code, output, _ = command(capsys, line.text(), "--json")
    told = json.loads(output)
    assert (code, told["state"], told["is_over"], told["step"], told["steps"]) == (0, "finished", True, 8, 8)
    page = (ROOT / "docs/monitor.md").read_text()
    states = [*get_args(RunCondition), *get_args(SiteCondition)]
    assert not [key for key in [*told, *told["sites"][0], *states] if f"`{key}`" not in page]
    with socket.socket() as held:  # so that the port stays ours, and refuses
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", hub.port))
        code, output, error = command(capsys, line.text())
        assert (code, error) == (0, "")
        assert output.startswith("The run is over, or its hub is down.")
        assert command(capsys, line.text(), "--web")[:2] == (2, "")


@pytest.mark.parametrize(
    ("options", "words"),
    [(["--web", "--json"], "exclude each other"), (["--port=8000"], "add --web"), (["--web", "--port=70000"], "up to 65535")],
)
def test_options_that_would_be_ignored_are_refused(capsys, tmp_path, options, words):
    code, _, error = command(capsys, new_line(str(tmp_path)).text(), *options)
    assert code == 2
    assert words in error
