"""Coordinators, deadlines and shared snapshots, with workers in threads."""

from collections import Counter
from itertools import pairwise

import pytest

from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import Progress
from disttrain.hub.protocol.worker_round import OutOfStep
from disttrain.hub.store.base import Damaged, Refused
from tests.hub.protocol.workers import GUARD, MEAN_BYTES, RECIPE, BucketRun, Run

USUAL = Timeouts.from_timeout(3)
STEP = USUAL.silence / 10
in_both_stores = pytest.mark.parametrize("kind", [Run, BucketRun])


def coordinated(kind, sites, rounds, coordinators=1, **terms):
    run = kind(sites, rounds, timeouts=USUAL, **terms)
    for _ in range(coordinators):
        run.coordinate()
        run.clock.sleep(STEP)
    for worker in run.workers:
        worker.before_round = lambda _: run.clock.sleep(STEP)
    return run


def note_reads(worker):
    """Returns the names that a worker asks for, which fill as it does."""
    names, get = [], worker.store.get
    worker.store.get = lambda name, wait=0.0: names.append(name) or get(name, wait)
    return names


def longest_round(records):
    return max(later.time - earlier.time for earlier, later in pairwise(records))


@in_both_stores
@pytest.mark.parametrize("ahead", [0, 2])
def test_a_site_downloads_one_mean_and_no_other_sites_payload(kind, ahead):
    run = coordinated(kind, 5, 10)
    run.ahead, names = ahead, note_reads(run.workers[0])
    records = run.start().end()
    assert [(each.author, each.contributors, each.mean.size) for each in records] == [(None, [0, 1, 2, 3, 4], MEAN_BYTES)] * 10
    assert not [name for name in names if "/from/" in name]
    assert set(Counter(name for name in names if "/mean/" in name).values()) == {1}
    assert run.coordinators[0].commits == 10
    assert kind is BucketRun or not [name for name in list(run.shared.objects) if "/from/" in name]


def test_a_coordinator_ends_with_the_run_and_leaves_broken_deltas_out():
    run = coordinated(Run, 4, 20)
    run.broken = 0.3
    run.start().wait_until(lambda: not run.coordinators[0].is_alive)
    records = run.end()
    assert all(record.author is None for record in records)
    assert any(record.refused for record in records)


def dies_at(coordinator, fatal):
    create = coordinator.store.create

    def die_or_create(name, data):
        coordinator.store.crashed |= name == fatal
        return create(name, data)

    coordinator.store.create = die_or_create


def test_in_a_bucket_a_coordinator_keeps_up_with_rounds_that_the_sites_close():
    run = coordinated(BucketRun, 3, 40)
    for worker in run.workers:
        worker.recipe = lambda round: None if round % 3 == 0 else RECIPE
    records = run.start().end()
    assert [record.mean is None for record in records] == [record.number % 3 == 0 for record in records]
    assert longest_round(records) < USUAL.silence / 2


@in_both_stores
@pytest.mark.parametrize("operation", ["round/2/mean/0/0", "round/2/mean/0/2", "record/2"])
@pytest.mark.parametrize("coordinators", [1, 2])
def test_a_spare_takes_over_before_the_sites_gather_and_without_one_they_do(kind, operation, coordinators, caplog):
    run = coordinated(kind, 3, 6, coordinators)
    dies_at(run.coordinators[0], operation)
    records = run.start().end()
    assert [record.contributors for record in records] == [[0, 1, 2]] * 6
    salts = [record.mean and run.salts[record.mean.by] for record in records]
    assert salts == [0] + [1 if coordinators == 2 else None] * 5
    assert longest_round(records) < (1.0 if coordinators == 2 else 1.6) * USUAL.silence + USUAL.poll * (kind is BucketRun)
    assert longest_round(records[1:]) < USUAL.silence / 2
    assert any("the coordinator is gone" in each for each in caplog.messages) == (coordinators == 1)


def test_a_coordinator_that_was_cut_off_comes_back_by_itself():
    run = coordinated(Run, 3, 20)
    store = run.coordinators[0].store
    run.workers[0].before_round = lambda round: (run.clock.sleep(STEP), setattr(store, "down", 3 <= round < 6))
    records = run.start().end()
    assert [record.mean is not None for record in (records[1], records[3], records[-1])] == [True, False, True]


def test_sites_do_not_wait_for_a_coordinator_that_has_resigned():
    run = coordinated(Run, 3, 6)

    def fail(payloads):
        raise Refused("it cannot go on")

    run.coordinators[0].mean = fail
    run.start().wait_until(lambda: not run.coordinators[0].is_alive)
    assert isinstance(run.coordinators.pop().error, Refused)
    records = run.end()
    assert [record.mean for record in records] == [None] * 6
    assert records[-1].time - records[0].time < USUAL.silence
    assert records[0].time < 1000 + USUAL.silence


def test_a_slow_site_does_not_make_the_others_doubt_the_coordinator_or_a_spare_take_over():
    run = coordinated(Run, 3, 3, coordinators=2)
    run.workers[2].before_round = lambda _: run.clock.sleep(2.5 * USUAL.silence)
    assert [(record.contributors, record.mean.by) for record in run.start().end()] == [([0, 1, 2], 0)] * 3


def test_a_dead_site_is_lost_and_a_newcomer_replays_means_after_its_snapshot():
    run = coordinated(Run, 3, 30)
    run.workers[1].before_round = lambda round: setattr(run.workers[1].store, "crashed", round > 2)
    run.start().wait_until(lambda: len(run.records()) > 12)
    newcomer = run.join()
    records = run.end()
    assert (records[-1].contributors, records[-1].lost, newcomer.loads) == ([0, 2, 3], {1: rules.SILENT}, 1)
    assert all(record.mean for record in records)


def test_a_coordinator_waits_for_the_least_number_of_sites(caplog):
    run = coordinated(Run, 1, 6, least=2).start()
    run.clock.sleep(2 * USUAL.stuck)  # longer than a site may make no step
    assert run.records() == []
    assert sum("--min-workers 2" in each for each in caplog.messages) == 1
    run.join()
    assert [(record.contributors, record.mean.by) for record in run.end()][-1] == ([0, 1], 0)


def test_a_lone_site_closes_a_round_whose_payload_the_coordinator_cannot_read():
    run = coordinated(Run, 1, 5)
    store, get = run.coordinators[0].store, run.coordinators[0].store.get

    def damaged(name, wait=0.0):
        if name == "round/2/from/0/1":
            raise Damaged("it was changed")
        return get(name, wait)

    store.get = damaged
    records = run.start().end()
    assert [record.mean is not None for record in (records[0], records[1], records[-1])] == [True, False, True]


@pytest.mark.parametrize("first_to_come", [0, 1])
def test_of_two_that_do_not_fit_together_the_senior_goes_on(first_to_come):
    run = coordinated(Run, 2, 1)
    logs, sent = [Log(run.open(USUAL, run.new_store()), number) for number in range(2)], {}
    for number in (first_to_come, 1 - first_to_come):
        sent[number] = logs[number].send(8, bytes(700 + 200 * number), None, 0, GUARD, RECIPE)
        run.clock.sleep(STEP)
    with pytest.raises(OutOfStep, match="worker 0 sends 700 bytes at step 8, and this one 900 bytes"):
        logs[1].receive(sent[1], GUARD)
    assert logs[0].receive(sent[0], GUARD).contributors == [0]
    for log in logs:
        log.run_state.close()
    run.coordinators[0].store.crashed = True


def with_a_late_site(sites, coordinators, may_be_late=True):
    """The last site's uploads take as long as 20 rounds. Two fragments take turns."""
    run = coordinated(Run, sites, 12, coordinators)
    for worker in run.workers:
        worker.progress = lambda round: Progress(tokens=1, span=1, fragment=round % 2, may_be_late=may_be_late)
    store, create = run.workers[-1].store, run.workers[-1].store.create
    store.create = lambda name, data: ("/from/" in name and run.clock.sleep(20 * STEP)) or create(name, data)
    return run.start().end()


@pytest.mark.parametrize("coordinators", [0, 1])
def test_a_site_that_is_always_late_stays_a_member_and_is_in_every_second_round_of_each_fragment(coordinators, caplog):
    records = with_a_late_site(rules.MANY, coordinators)
    assert [rules.MANY - 1 in record.contributors for record in records] == [False, False, True, True] * 3
    assert [record.late.get(rules.MANY - 1) for record in records[:4]] == [(1,), (0, 1), (0,), None]
    assert all(len(record.members) == rules.MANY and not record.lost for record in records)
    assert records[1].time - records[0].time < 3 * STEP
    assert sum("has missed a round's deadline" in each for each in caplog.messages) == 1 + coordinators
    assert not any("left out" in each for each in caplog.messages)


@pytest.mark.parametrize(("sites", "may_be_late"), [(rules.MANY - 1, True), (rules.MANY, False)])
def test_a_round_has_no_deadline_among_few_or_if_late_work_would_be_lost(sites, may_be_late):
    assert all(len(record.contributors) == sites for record in with_a_late_site(sites, 1, may_be_late))


def test_among_many_one_site_reads_the_heads_of_a_small_exchange_and_the_next_if_it_dies():
    run = coordinated(Run, 12, 5, coordinators=0, size=8)
    names = [note_reads(worker) for worker in run.workers]
    run.workers[0].before_round = lambda round: setattr(run.workers[0].store, "crashed", round == 3)
    records = run.start().end()
    readers = [[n for n, own in enumerate(names) if f"round/{round}/from/11/head" in own] for round in (1, 2, 4)]
    assert readers == [[0], [0], [1]]
    assert [len(record.contributors) for record in records] == [12, 12, 11, 11, 11]
    assert longest_round(records) < 1.6 * USUAL.silence


def test_newcomers_that_come_one_after_the_other_share_a_snapshot():
    run = coordinated(Run, 2, 30)
    store, create = run.workers[0].store, run.workers[0].store.create
    store.create = lambda name, data: (name.startswith("snapshot/") and run.clock.sleep(3 * STEP)) or create(name, data)
    run.start()
    for _ in range(4):
        run.clock.sleep(1.3 * STEP)
        run.join()
    records = run.end()
    assert sum(record.snapshot_by is not None for record in records) == 1
    assert records[-1].contributors == list(range(6))
    assert not [name for name in list(run.shared.objects) if name.startswith("snapshot/")]


@pytest.mark.parametrize(("sites", "coordinators", "lines"), [(2, 0, 0), (3, 0, 1), (3, 1, 0)])
def test_a_run_that_would_gain_by_a_coordinator_says_so_once(sites, coordinators, lines, caplog):
    coordinated(Run, sites, 4, coordinators).start().end()
    assert sum("disttrain coordinate LINE" in each for each in caplog.messages) == lines
