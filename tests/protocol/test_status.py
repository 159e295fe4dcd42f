"""``disttrain status`` tells who trains from the log alone, and writes nothing."""

import pytest

from disttrain.elastic.protocol.connection import Patience
from disttrain.elastic.protocol.messages import PROTOCOL, Contribution, Notice, Progress, Record, RunSpec, Validation
from disttrain.elastic.protocol.status import status
from disttrain.errors import UserError
from tests.protocol.workers import QUICK, RealClock, Run
from tests.store.memory import FaultyStore, MemoryStore


def written(notices=(), rounds=(), **newest):
    """Returns the store of a run of three founders that nobody runs. ``rounds`` lists each round's contributors."""
    store = MemoryStore()
    store.create("run", RunSpec(protocol=PROTOCOL, founders=3, place="p", host="office").encode())
    for number, (kind, worker, text) in enumerate(notices):
        store.create(f"notice/{number}", Notice(kind=kind, nonce="n", worker=worker, text=text).encode())
    for number, workers in enumerate(rounds, 1):
        parts = [Contribution(worker=each, step=8 * number, size=0, progress=Progress(loss=2 + each)) for each in workers]
        record = Record(number=number, contributions=parts, members=workers, notices=len(notices), tokens=100 * number, **newest)
        store.create(f"record/{number}", record.encode())
    return store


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


def test_workers_that_wait_are_told_from_workers_that_train():
    run = Run(1, rounds=10**9, least=2).start()
    try:
        assert status(MemoryStore(run.shared), Patience(silence=4), run.clock).splitlines()[:2] == [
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
