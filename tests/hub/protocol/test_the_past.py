"""A run's past is summed up: what it costs to enter a run, and what its hub keeps, does not grow with its age."""

from collections import Counter
from contextlib import closing

import pytest
from hypothesis import given, settings, strategies as st

from disttrain.hub.protocol import cleanup, rules, run_state
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.messages import Contribution, Notice, Record, Summary
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.run_state import NOTICES_IN_A_SUMMARY, new_spec
from disttrain.recording.status.watch import fetch_view
from tests.hub.protocol.workers import QUICK, BucketRun, HubRun, Run, notices_of
from tests.hub.protocol.written_runs import pause_often

KINDS = st.sampled_from(["load", "pause", "ready", "ready", "gone", "call", "here", "coordinates", "resigns", "stop"])


def notice(kind, number):
    has_a_worker = kind in ("load", "pause", "ready", "gone")
    return Notice(kind=kind, nonce="", worker=number if has_a_worker else None, text="" if has_a_worker else str(number))


@given(
    st.lists(st.builds(notice, KINDS, st.integers(0, 2)), max_size=40), st.integers(0, 40), st.sets(st.integers(0, 2), min_size=1)
)
def test_the_notices_that_are_dropped_change_no_record(notices, taken, senders):
    spec, whole = new_spec(3), Notices(Summary(count=len(notices), kept=dict(enumerate(notices))))
    previous = Record(number=5, members=(0, 1), notices=min(taken, len(notices)))
    parts = [Contribution(worker=each, step=0, size=0) for each in senders]
    summed_up = Notices(Summary.decode(notices_of(*notices).summary.encode()))
    one, other = (rules.next_record(spec, previous, each, parts, 0, 0) for each in (whole, summed_up))
    assert sorted(one.members) == sorted(other.members)
    assert one.model_dump(exclude={"members", "snapshot_by"}) == other.model_dump(exclude={"members", "snapshot_by"})


@settings(max_examples=20)
@given(st.integers(0, 10**5), st.integers(1, 4), st.floats(0, 1))
def test_the_sample_of_old_records_has_a_fixed_size_and_never_needs_a_deleted_one(batches, more, place):
    before, past = cleanup.BATCH * batches, cleanup.BATCH * (batches + more)
    kept = cleanup._sample(past)
    assert min(past, cleanup.SAMPLES - 1) <= len(kept) <= cleanup.SAMPLES
    assert kept == {*cleanup._sample(before), *range(before, past)} - {*cleanup.needless(before, past)}
    stand_in = cleanup.stand_in(index := int(place * (past - 1)), past)
    assert stand_in in kept or stand_in >= past
    assert abs(stand_in - index) <= 2 * past / cleanup.SAMPLES


def test_the_sample_meets_every_fragment():
    assert min(Counter(each % 8 for each in cleanup._sample(2**15)).values()) > cleanup.SAMPLES / 16


def test_records_do_not_grow_with_the_dead():
    spec, notices, sizes = new_spec(1), Notices(), []
    record = rules.first_record(spec)
    for worker in range(1, 100):
        for kind in ("hello", "ready", "gone" if worker % 2 else None):
            if kind:
                notices = notices.with_next(Notice(kind=kind, nonce="", worker=None if kind == "hello" else worker, text="why"))
            record = rules.next_record(spec, record, notices, [Contribution(worker=0, step=0, size=0)], 0, 0)
        sizes.append(len(record.lost))
    assert max(sizes) == rules.MOST_LOST + 1
    assert rules.lost(spec, record, notices) == {worker: "why" if worker % 2 else rules.SILENT for worker in range(1, 100)}


@pytest.mark.parametrize("kind", [Run, BucketRun])
def test_whoever_enters_reads_a_summary_and_few_notices(kind):
    run = kind(1, rounds=0)
    with closing(run.open(QUICK)) as first:
        first.enrol("elsewhere", name="north")
        pause_often(first, 500)
        first.post("gone", 1, "why")
        run.wait_until(lambda: f"summary/{1002 // NOTICES_IN_A_SUMMARY - 1}" in run.shared.objects)
        store, asked = run.new_store(), []
        get = store.get
        store.get = lambda name, wait=0.0: asked.append(name) or get(name, wait)
        with closing(run.open(QUICK, store)) as later:
            assert len(asked) < 2 * NOTICES_IN_A_SUMMARY
            assert (len(later.notices), later.site_slots[1].name, later.ended[1].text) == (1002, "north", "why")
            assert len([*later.notices]) == 6


@pytest.fixture
def short_memory(monkeypatch):
    for name, value in {"RECENT": 12, "SAMPLES": 8, "BATCH": 4}.items():
        monkeypatch.setattr(cleanup, name, value)
    monkeypatch.setattr(run_state, "NOTICES_IN_A_SUMMARY", 4)
    monkeypatch.setattr(run_state, "SUMMARIES_KEPT", 2)
    monkeypatch.setattr("os.fsync", lambda _: None)


def test_a_hub_keeps_few_records_and_notices_and_a_sleeper_and_status_do_without_the_others(short_memory, tmp_path):
    with closing(HubRun(2, rounds=10**6, size=8, timeouts=Timeouts(0.3, 30, 30), folder=tmp_path)) as run:
        first, sleeper = run.workers
        sleeper.before_round = lambda round: round == 3 and setattr(sleeper.store, "down", True)

        def steer(round):
            sleeper.store.down &= round < 100
            if round == 50:
                first.store.create("round/2/from/1/late", b"")
            if round % 4 == 0 and round < 100:
                first.log.run_state.post("ready", 0)
            if 1 in first.log.last.contributors and round > 100:
                run.rounds = min(run.rounds, round + 2)

        first.before_round = steer
        run.start().wait_until(lambda: not first.is_alive and not sleeper.is_alive)
        assert (first.error, sleeper.error, sleeper.loads) == (None, None, 1)
        assert sleeper.states[run.rounds] == first.states[run.rounds]
        with run.new_store() as store:
            assert len(store.list("record/")) <= 12 + 8 + 3 * 4 + rules.FEWEST_KEPT * rules.LOADING_FACTOR * (run.rounds > 120)
            assert not store.list("round/2/")
            assert len(store.list("notice/")) <= 4 * 4
        view = fetch_view(run.new_store(), QUICK)
        assert (view.state, view.exchanges) == ("finished", run.rounds)
        assert view.curves.sent[0][0] <= 16
