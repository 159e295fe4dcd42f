"""Whom rounds and validations wait for: the least number of workers, a silent one, and a newcomer that is too slow."""

import pytest

from disttrain.hub.protocol import rules, snapshots
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.messages import Contribution, Discarded, Mean, Progress
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.run_state import new_spec
from tests.hub.protocol.workers import BucketRun, Run
from tests.waiting import wait_until

PATIENCE = Timeouts()


def on_start(worker, prepare):
    """Calls ``prepare`` with the worker's log, before its first round."""
    train = worker.train
    worker.train = lambda log: (prepare(log), train(log))


def offer(log):
    snapshots.offer_first_state(log, bytes(1032))


def has_the_first_weights(log):
    log.go_on_after(rules.first_record(log.run_state.spec))


def join(run, prepare=lambda log: None):
    worker = type(run.workers[0])(run, None)
    on_start(worker, prepare)
    run.workers.append(worker)
    worker.start()
    return worker


def records_of(run):
    wait_until(lambda: not any(worker.is_alive for worker in run.workers), seconds=1000, pause=1, clock=run.clock)
    return run.end()


def sizes(records):
    return [len(each.contributors) for each in records]


# --- the least number of workers -------------------------------------------------------------------------------------


@pytest.mark.parametrize("seconds_apart", [0, 100])
@pytest.mark.parametrize("prepare", [has_the_first_weights, lambda log: None], ids=["same weights", "other weights"])
@pytest.mark.parametrize(("kind", "has_a_coordinator"), [(Run, False), (Run, True), (BucketRun, False)])
def test_the_first_round_has_the_least_number_of_workers(kind, has_a_coordinator, prepare, seconds_apart):
    run = kind(1, rounds=3, timeouts=PATIENCE, least=3)
    on_start(run.workers[0], offer)
    if has_a_coordinator:
        run.coordinate()
        run.clock.sleep(1)
    run.start()
    for _ in range(2):
        run.clock.sleep(seconds_apart)
        join(run, prepare).before_round = lambda _: run.clock.sleep(1)
    assert sizes(records_of(run)) == [3, 3, 3]
    assert not [name for name in run.shared.objects if name.startswith("snapshot/")]


def test_the_first_worker_does_not_pause_in_the_first_round():
    run = Run(1, rounds=2, timeouts=PATIENCE, least=2)
    on_start(run.workers[0], lambda log: setattr(log.connection, "trains_on", True))
    run.workers[0].before_round = lambda round: run.clock.sleep(30 * (round == 1))
    join(run.start(), has_the_first_weights)
    assert sizes(records_of(run)) == [2, 2]


def test_a_newcomer_that_cannot_load_the_first_state_gets_a_later_one():
    run = Run(1, rounds=4, timeouts=PATIENCE, least=2)
    on_start(run.workers[0], offer)
    run.shared.objects["snapshot/0/1"] = b"cut"
    run.start().join()
    assert sizes(records_of(run)) == [1, 2, 2, 2]


@pytest.mark.parametrize("ahead", [0, 2])
@pytest.mark.parametrize("has_a_coordinator", [False, True])
def test_only_the_rounds_that_a_snapshot_needs_close_with_too_few(has_a_coordinator, ahead):
    run = Run(3, rounds=12, timeouts=PATIENCE, least=3)
    run.ahead = ahead
    if has_a_coordinator:
        run.coordinate()
        run.clock.sleep(1)
    for worker in run.workers:
        worker.before_round = lambda _: run.clock.sleep(1)
    run.start()
    run.clock.sleep(5.5)
    run.workers[2].store.crashed = True
    run.clock.sleep(60)
    slow_link(run, run.join(), seconds=15)
    assert 1 <= sum(size < 3 for size in sizes(records_of(run))) <= 1 + ahead
    assert run.workers[3].finished


def test_a_newcomer_with_another_model_is_told_so_in_the_first_round():
    run = Run(1, rounds=3, timeouts=PATIENCE, least=2).start()
    errors = []

    def send_more(log):
        has_the_first_weights(log)
        with pytest.raises(RuntimeError, match="same model") as error:
            log.exchange(1, bytes(2000))
        errors.append(error)
        log.run_state.post("gone", log.worker)
        log.connection.give_up("it has ended")

    join(run, send_more)
    run.wait_until(lambda: errors)
    run.join()
    assert sizes(records_of(run))[-1] == 2


@pytest.mark.parametrize(
    ("ticks", "span", "may_be_late", "steps"), [([4, 12], 4, False, 8), ([4, 6, 8], 4, False, 8), ([4, 8], 4, True, 0)]
)
def test_records_count_each_discarded_step_once(ticks, span, may_be_late, steps):
    spec = new_spec(1, least=3)
    record = rules.first_record(spec)
    for tick in ticks:
        part = Contribution(worker=0, step=tick, size=9, progress=Progress(span=span, tokens=5, may_be_late=may_be_late))
        record = rules.next_record(spec, record, Notices(), [part], None, 0, mean=Mean(by=0, size=0))
    assert (record.discarded, record.tokens) == (Discarded(steps, ticks[-1] if steps else 0), 0)


# --- a silent worker -------------------------------------------------------------------------------------------------


def validating(run, round, times, before=lambda worker: None):
    """Lets all workers validate so many times before a round. Returns the contributors that the first one has heard."""
    received = []

    def validate(worker):
        before(worker)
        for number in range(times):
            outcome = worker.log.exchange_on_side_channel(f"validation-{number}", round - 1, b"loss")
            if worker.number == 0:
                received.append(outcome.contributors)
            run.clock.sleep(1)

    for worker in run.workers:
        worker.before_round = lambda number, worker=worker: number == round and validate(worker)
    return received


@pytest.mark.parametrize("has_paused", [False, True])
@pytest.mark.parametrize(("kind", "has_a_coordinator"), [(Run, False), (Run, True), (BucketRun, False)])
def test_a_lost_worker_is_waited_for_once(kind, has_a_coordinator, has_paused):
    run = kind(3, rounds=3, timeouts=PATIENCE)
    if has_a_coordinator:
        run.coordinate()

    def die(worker):
        if worker.number == 2:
            if has_paused:
                worker.log.run_state.post("pause", 2)
            worker.store.crashed = True

    received = validating(run, round=2, times=6, before=die)
    first, second, _ = records_of(run.start())
    assert received == [[0, 1]] * 6
    assert PATIENCE.silence <= second.time - first.time - 6 < 2 * PATIENCE.silence
    assert second.lost == {2: rules.SILENT}


@pytest.mark.parametrize("least", [1, 2])
def test_a_worker_that_has_missed_a_validation_is_awaited_again_once_it_is_back(least):
    run = Run(2, rounds=3, timeouts=PATIENCE, least=least)

    def sleep(worker):
        if worker.number == 1:
            worker.store.down = True
            run.clock.sleep(16)
            worker.store.down = False
            run.clock.sleep(30)

    received = validating(run, round=2, times=20, before=sleep)
    assert sizes(records_of(run.start())) == [2, 2, 2]
    assert (received[0], received[-1]) == ([0], [0, 1])


def test_a_validation_does_not_take_a_worker_for_lost_whose_rounds_close_quickly():
    run = Run(2, rounds=20, timeouts=PATIENCE)
    validating(run, round=2, times=1, before=lambda worker: worker.log.run_state.post("pause", 0))
    run.workers[1].before_round = lambda _: run.clock.sleep(1)
    on_start(run.workers[0], lambda log: setattr(log, "_is_beyond", lambda step, worker: False))
    assert not any(each.lost for each in records_of(run.start()))


# --- a slow newcomer -------------------------------------------------------------------------------------------------


def slow_link(run, worker, seconds):
    """Makes each piece of a snapshot take so long."""
    get = worker.store.get

    def slow_get(name, wait=0.0):
        if name.startswith("snapshot/") and not name.endswith("head"):
            run.clock.sleep(seconds)
        return get(name, wait)

    worker.store.get = slow_get


@pytest.mark.parametrize("trains_on", [False, True])
@pytest.mark.parametrize(
    ("load_seconds", "round_seconds", "factor"),
    [(40, 0, 2), (3, 8, 2), (3, 8, 16), (3, 2, 16)],
    ids=["loading", "outrun while replaying", "long replays", "short replays"],
)
def test_a_newcomer_that_is_slower_than_the_run_gets_in(monkeypatch, load_seconds, round_seconds, factor, trains_on):
    """The run makes a round in a second, and keeps 8 × ``factor`` of them for a snapshot."""
    monkeypatch.setattr(rules, "LOADING_FACTOR", factor)
    run = Run(1, rounds=90, timeouts=PATIENCE)
    run.workers[0].before_round = lambda _: run.clock.sleep(1)
    newcomer = join(run.start(), lambda log: setattr(log.connection, "trains_on", trains_on))
    slow_link(run, newcomer, load_seconds)
    newcomer.before_round = lambda round: run.clock.sleep(round_seconds * (round <= newcomer.log.run_state.newest.number))
    assert sizes(records_of(run))[-5:] == [2] * 5
    assert newcomer.loads <= 2
    assert "pause" not in {each.kind for each in newcomer.log.run_state.notices}
