import random
import time
from contextlib import closing
from unittest.mock import Mock

import pytest
from hypothesis import given, settings, strategies as st

from disttrain.core.errors import UserError
from disttrain.hub.protocol import messages, rules, snapshots
from disttrain.hub.protocol.cleanup import ROUNDS_TO_SWEEP
from disttrain.hub.protocol.connection import Connection, Timeouts
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import Notice, Progress
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.protocol.worker_round import OutOfStep
from disttrain.hub.store.base import Damaged, NobodyListens, Refused, Unreachable
from tests.hub.protocol.simulated_clock import SimulatedClock
from tests.hub.protocol.workers import QUICK, BucketRun, HubRun, RealClock, Run, Worker, notices_of, payload_of
from tests.hub.store.memory import Faults, FaultyStore, MemoryStore
from tests.waiting import wait_until

CALM = Timeouts(silence=20)
in_both_stores = pytest.mark.parametrize("kind", [Run, BucketRun])


def with_faults(seed, kind, coordinators=0, many=False, **options):
    """Every call may be lost, repeated, slow or the last. Worker 0 never crashes, and links go down for longer than the grace.

    In two runs of three, workers also send NaN and huge deltas at random. Coordinators have the same faults, and crash more
    often. Among ``many`` workers, rounds have deadlines.
    """
    draw = random.Random(seed)
    founders, size = draw.randint(1, 4) + rules.MANY * many, draw.choice([1000 if coordinators else 8, 1000])
    timeouts = Timeouts(kind.silence + 0.1 * many, 30, 30)
    run = kind(founders, rounds=25, size=size, timeouts=timeouts, clock=RealClock(), **options)
    run.ahead = seed % 4
    run.broken = (0.3, 0.0, 0.1)[seed % 3]

    def faults(crash):
        return Faults(*(draw.choice([0, 0.03, 0.1]) for _ in range(4)), crash=crash, sleep_seconds=draw.choice([0.002, 0.06]))

    run.workers = [Worker(run, each.number, faults(0.004 * bool(each.number)), draw.random()) for each in run.workers]
    for each in run.workers * many:
        each.progress = lambda _, each=each: Progress(steps=each.loads, tokens=1, span=1, fragment=0, may_be_late=True)
    first = run.workers[0]
    later, first.store.faults = first.store.faults, Faults()  # whoever cannot reach the store at its start gives up at once
    run.start().wait_until(lambda: first.log)
    first.store.faults = later
    for _ in range(4):
        while sum(each.is_alive for each in run.coordinators) < coordinators:
            run.coordinate(faults(draw.choice([0, 0.003, 0.02])), draw.random())
        time.sleep(draw.uniform(0, 0.05))
        if draw.random() < 0.5:
            run.join(faults(0.002), draw.random())
        else:
            store = draw.choice(run.workers + run.coordinators).store
            store.down = True
            time.sleep(draw.uniform(0, 0.2))
            store.down = False
        run.between_faults(draw)
    return run


@pytest.mark.parametrize(
    ("seed", "kind", "coordinators", "many"),
    [
        pytest.param(seed, kind, coordinators, many, marks=[pytest.mark.slow] * (seed >= quick))
        for kind, coordinators, many, quick, seeds in (
            (Run, 0, False, 4, 40),
            (BucketRun, 0, False, 1, 15),
            (Run, 1, False, 1, 20),
            (Run, 2, False, 1, 15),
            (BucketRun, 2, False, 0, 10),
            (Run, 0, True, 0, 6),
            (Run, 2, True, 0, 6),
        )
        for seed in range(seeds)
    ],
)
def test_whatever_fails_all_apply_the_same_records_and_no_payload_twice_or_unsound(seed, kind, coordinators, many):
    run = with_faults(seed, kind, coordinators, many)
    records = run.end()
    assert records[-1].tokens == sum(len(record.contributors) for record in records)
    assert run.broken < 0.3 or len(records) < 20 or any(record.refused for record in records)
    first, *others = run.workers
    if not first.finished:  # it never crashes, so it must have needed a snapshot when nobody was left to write one
        assert isinstance(first.ending, snapshots.NobodyLeft)
        assert 0 not in records[-1].contributors
        assert any(each.finished for each in others) or all(
            each.store.crashed or isinstance(each.ending, snapshots.NobodyLeft) for each in others
        )


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed >= 1)) for seed in range(10)])
def test_whatever_a_hub_loses_besides_nobody_goes_on_with_another_model(seed, tmp_path, monkeypatch):
    """The hub is put back to earlier times. `tests/training/federated/consortium/test_lost_hub.py` does that with an owner."""
    monkeypatch.setattr("os.fsync", lambda _: None)
    with closing(with_faults(seed, HubRun, folder=tmp_path)) as run:
        records = run.end()
    assert [each.previous for each in records[1:]] == [each.digest for each in records[:-1]]


def test_without_faults_all_are_in_every_round_upload_once_and_space_stays_bounded():
    run = Run(3, rounds=30, size=20_000, timeouts=CALM)
    for worker in run.workers:
        worker.store.piece_bytes = 8000
    records = run.start().end()
    assert [record.contributors for record in records] == [[0, 1, 2]] * 30
    for worker in run.workers:
        assert 30 * 20_000 < worker.store.traffic.sent_bytes < 30 * 21_000
    kept = {name.split("/")[1] for name in list(run.shared.objects) if name.startswith("round/")}
    assert len(kept) <= rules.FEWEST_KEPT + 1


@in_both_stores
def test_a_slow_worker_is_waited_for_and_one_that_is_stuck_is_not(kind):
    run = kind(2, rounds=4, timeouts=Timeouts(silence=0.3, stuck=1.2))
    first, second = run.workers

    def dawdle_and_get_stuck(round):
        if round == 2:
            run.clock.sleep(0.8)
        if round == 4:
            run.wait_until(lambda: not first.is_alive)

    second.before_round = dawdle_and_get_stuck
    assert [record.contributors for record in run.start().end()] == [[0, 1], [0, 1], [0, 1], [0]]


@in_both_stores
def test_a_link_that_loses_some_requests_does_not_make_a_worker_wait_for_a_dead_one(kind):
    run = kind(2, rounds=2, size=8000)
    run.workers = [Worker(run, 0, Faults(lost_request=0.2))]
    assert [record.contributors for record in run.start().end()] == [[0], [0]]


@in_both_stores
def test_an_outage_of_the_store_loses_nobody(kind):
    run = kind(2, rounds=4, timeouts=Timeouts(silence=0.6))

    def fail_for_a_while(round):
        if round == 3:
            run.clock.sleep(0.25)  # so that the other one is looking for beats
            for is_down in (True, False):
                for worker in run.workers:
                    worker.store.down = is_down
                run.clock.sleep(1.0 * is_down)

    run.workers[1].before_round = fail_for_a_while
    assert [record.contributors for record in run.start().end()] == [[0, 1]] * 4


@pytest.mark.parametrize(("away", "loads"), [(3, 0), (ROUNDS_TO_SWEEP + 20, 1)])  # a bucket keeps payloads until a sweep
@in_both_stores
def test_a_worker_that_was_cut_off_comes_back_by_replay_or_from_a_snapshot(away, loads, kind):
    run = kind(2, rounds=away + 15)
    first, second = run.workers
    second.before_round = lambda round: round == 3 and setattr(second.store, "down", True)

    def let_it_back(round):
        second.store.down &= round < 3 + away
        run.clock.sleep(0.05 * (round >= 3 + away and 1 not in first.log.last.members))

    first.before_round = let_it_back
    records = run.start().end()
    assert records[3].lost == {1: rules.SILENT}
    assert (records[-1].contributors, records[-1].lost, records[-1].loading) == ([0, 1], {}, {})
    assert second.loads == loads
    assert not [name for name in list(run.shared.objects) if name.startswith("snapshot/")]


@in_both_stores
def test_no_round_closes_with_too_few_and_a_newcomer_ends_the_wait(kind):
    run = kind(1, rounds=10, least=2).start()
    run.clock.sleep(0.4)
    assert run.records() == []
    run.workers[0].before_round = lambda _: run.clock.sleep(0.02)
    newcomer = run.join()
    assert run.end()[-1].contributors == [0, 1]
    assert newcomer.finished


def test_those_that_wait_for_a_late_third_do_not_take_each_other_for_dead():
    run = Run(1, rounds=10, least=3, timeouts=Timeouts(silence=0.2, stuck=1)).start()
    run.workers[0].before_round = lambda _: run.clock.sleep(0.02)
    run.join()
    run.clock.sleep(10)
    run.join()
    assert run.end()[-1].contributors == [0, 1, 2]


@in_both_stores
def test_a_newcomer_asks_again_if_the_writer_of_its_snapshot_dies(kind):
    run = kind(2, rounds=10**6)
    first, second = run.workers
    create = first.store.create

    def die_in_a_snapshot(name, data):
        first.store.crashed |= name.startswith("snapshot/") and name.endswith("/2")
        return create(name, data)

    first.store.create = die_in_a_snapshot
    second.before_round = lambda _: run.clock.sleep(0.02)
    second.progress = lambda _: Progress(wish="stop" if 2 in second.log.last.contributors else None, lag=2)
    run.start().join()
    records = run.end()
    assert [record.snapshot_by for record in records if record.snapshot_by is not None] == [0, 1]
    assert (records[-1].contributors, records[-1].stop_at, records[-1].finished) == ([1, 2], len(records), False)


def test_a_worker_that_is_reported_dead_is_not_waited_for():
    run = Run(2, rounds=3, timeouts=CALM)
    run.workers.pop()
    launcher = run.open(CALM)
    run.start()
    launcher.post("gone", 1, "it was killed")
    launcher.close()
    assert [record.lost for record in run.end()] == [{1: "it was killed"}, {}, {}]
    reader = run.open(CALM)
    assert reader.lost_by(reader.newest) == {1: "it was killed"}
    reader.close()


def test_a_newcomer_hears_that_the_run_has_ended():
    run = Run(1, rounds=2).start()
    run.end()
    newcomer = run.join()
    run.end()
    assert isinstance(newcomer.ending, snapshots.NobodyLeft)
    assert str(newcomer.ending) == "the run has ended"
    assert newcomer.states.keys() == {0}


def test_workers_that_enrol_at_once_get_different_numbers_although_answers_are_lost():
    run = Run(2, rounds=0)
    workers = [run.join(Faults(lost_answer=0.3, repeat=0.3), seed) for seed in range(5)]
    run.wait_until(lambda: all(worker.number is not None for worker in workers))
    assert sorted(worker.number for worker in workers) == [2, 3, 4, 5, 6]


@in_both_stores
@pytest.mark.parametrize(("senior", "junior"), [(4, 6), (4, 900), (900, 4), (700, 900), (900, 700)])
def test_of_two_that_do_not_fit_together_the_senior_goes_on(kind, senior, junior):
    run = kind(2, rounds=1)
    logs = [Log(run.open(QUICK, run.new_store()), number) for number in range(2)]
    outcomes = []
    run.clock.start_thread(lambda: outcomes.append(logs[0].exchange(8, bytes(senior))), "the senior")
    with pytest.raises(OutOfStep, match=f"worker 0 sends {senior} bytes at step 8, and this one {junior} bytes"):
        logs[1].exchange(8, bytes(junior))
    run.wait_until(lambda: outcomes)
    assert outcomes[0].contributors == [0]
    for log in logs:
        log.run_state.close()


def test_a_worker_without_its_store_gives_up_and_never_goes_on_alone():
    run = Run(2, rounds=5, timeouts=Timeouts(0.1, 30, unreachable=0.5))
    for worker in run.workers:
        worker.before_round = lambda round, store=worker.store: round == 3 and setattr(store, "down", True)
    assert len(run.start().end()) == 2
    assert all("was lost, for" in worker.log.connection.given_up for worker in run.workers)


def test_a_line_without_a_run_is_refused():
    with pytest.raises(UserError, match="there is no run for this line"):
        RunState.open(MemoryStore())


@settings(max_examples=50, derandomize=True, deadline=None)
@given(st.data())
def test_a_changed_message_is_refused_or_still_a_message(data):
    part = messages.Contribution(worker=1, step=8, size=2, inline=b"\xff\x00", progress=Progress(loss=0.1))
    record = messages.Record(number=3, contributions=(part,), lost={2: "why"})
    text = bytearray(record.encode())
    assert messages.Record.decode(bytes(text)) == record
    start = data.draw(st.integers(0, len(text)))
    text[start : start + data.draw(st.integers(0, 9))] = data.draw(st.binary(max_size=4))
    try:
        changed = messages.Record.decode(bytes(text))
    except Refused:
        return
    assert messages.Record.decode(changed.encode()) == changed


def test_payloads_are_kept_for_a_newcomer_until_it_has_contributed():
    spec = new_spec(1)
    notices = [Notice(kind="hello", nonce=""), Notice(kind="load", nonce="", worker=1)]

    def after(record, *workers):
        parts = [messages.Contribution(worker=worker, step=0, size=1000) for worker in workers]
        return rules.next_record(spec, record, notices_of(*notices), parts, 0, state_bytes=0)

    record = rules.first_record(spec)
    for _ in range(30):
        record = after(record, 0)
    notices.append(Notice(kind="ready", nonce="", worker=1))
    record = after(record, 0)
    assert (record.members, record.kept_from) == ((0, 1), 1)
    assert after(record, 0, 1).kept_from == after(record, 0).kept_from == 33 - rules.FEWEST_KEPT


def test_refused_connections_end_a_worker_in_time_but_never_prove_that_the_first_host_is_gone():
    run = Run(1, rounds=0, serves_hub=True)
    store = MemoryStore(run.shared)
    run_state = run.open(Timeouts(silence=0.1, stuck=0.2), store)
    store.get = Mock(side_effect=NobodyListens("nobody listens"))
    run.wait_until(lambda: run_state.connection.given_up)
    assert "has refused connections" in run_state.connection.given_up
    assert not run_state.is_abandoned


@in_both_stores
def test_a_damaged_piece_leaves_its_sender_out_or_brings_its_reader_a_snapshot(kind):
    run = kind(2, rounds=30)
    first, second = run.workers
    get = second.store.get

    def damaged(name, wait=0.0):
        if name == "round/3/from/0/1":
            raise Damaged("it was changed")
        return get(name, wait)

    second.store.get = damaged
    for each in run.workers:
        each.before_round = lambda round, each=each: run.clock.sleep(0.05 * (round > 3 and len(each.log.last.contributors) < 2))
    records = run.start().end()
    assert (0 in records[2].contributors) == (second.loads == 1)
    assert first.finished
    assert second.finished


def test_an_outage_is_told_once_with_its_end_and_a_single_failure_is_not(caplog):
    store, clock, answers = FaultyStore(MemoryStore()), SimulatedClock(), []
    connection = Connection(store, Timeouts(silence=0.4), clock)
    store.down = True
    for _ in range(3):
        clock.start_thread(lambda: answers.append(connection.get("run")), "a call")
    wait_until(lambda: caplog.messages, clock=clock)
    store.down = False
    wait_until(lambda: len(answers) == 3, clock=clock)
    assert answers == [None] * 3
    store.get = Mock(side_effect=[Unreachable("a stale connection"), None])
    connection.get("run")
    assert caplog.messages == ["the request was lost; this worker waits, and tries again", "the connection is back"]


def test_the_end_of_an_outage_is_told_at_the_first_answer_and_a_call_that_fails_later_says_nothing(caplog):
    store, clock, answers = MemoryStore(), SimulatedClock(), []
    connection = Connection(store, Timeouts(silence=0.4), clock)
    clock.sleep(0.31)

    def attempts():
        yield Unreachable("no route")
        clock.sleep(0.2)  # meanwhile another call is answered
        yield Unreachable("a connection from the outage has stalled")
        yield None

    store.get = Mock(side_effect=attempts())
    clock.start_thread(lambda: answers.append(connection.get("run")), "a call")
    clock.sleep(0.1)
    connection.create("piece", b"")
    assert caplog.messages == ["no route; this worker waits, and tries again", "the connection is back"]
    assert wait_until(lambda: answers, clock=clock) == [None]
    assert len(caplog.messages) == 2


def test_payloads_of_later_rounds_travel_while_an_earlier_round_is_open():
    run = Run(2, rounds=0)
    first, second = logs = [Log(run.open(CALM, MemoryStore(run.shared, piece_bytes=400)), number) for number in range(2)]
    sent = {log: [log.send(step, payload_of(log.worker, step, 1000)) for step in (1, 2, 3)] for log in logs}
    run.wait_until(lambda: all(log.connection.store.traffic.received_bytes > 3000 for log in logs))
    assert run.records() == []
    for step in (1, 2, 3):
        for log in (first, second):
            assert log.receive(sent[log].pop(0)).payloads == [payload_of(worker, step, 1000) for worker in (0, 1)]
    for log in logs:
        log.run_state.close()


@given(st.binary(max_size=40), st.integers(1, 300), st.binary(max_size=60))
@settings(max_examples=50, derandomize=True, deadline=None)
def test_a_piece_of_a_snapshot_never_grows_and_other_bytes_give_a_piece_of_its_size_or_none(pattern, times, other):
    piece = pattern * times + b"!"
    assert len(snapshots._packed(piece)) <= len(piece)
    assert snapshots._unpacked(snapshots._packed(piece), len(piece)) == piece
    assert len(snapshots._unpacked(other, len(piece)) or piece) == len(piece)
