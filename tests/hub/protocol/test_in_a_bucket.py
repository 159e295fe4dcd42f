"""A run through a bucket makes few requests, hardly waits longer for that, and is told how many they are."""

import random
from collections import Counter

import pytest

from disttrain.hub.protocol import cleanup, rules
from disttrain.hub.protocol.bucket_costs import DAY, DailyUse
from disttrain.hub.protocol.connection import Connection, Timeouts
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import Contribution, Progress, Validation
from disttrain.hub.protocol.pieces import LARGEST_PIECE_BYTES, cut
from disttrain.hub.protocol.polling import ArrivalEstimate, PollSchedule
from disttrain.hub.store.base import MAX_OBJECT_BYTES, Unreachable
from tests.hub.protocol.simulated_clock import SimulatedClock
from tests.hub.protocol.workers import BucketRun
from tests.hub.store.memory import MemoryBucket, MemoryObjects, MemoryStore

LATENCY, USUAL = 0.05, Timeouts()
SETTLED = 20


def paced(sites, rounds, gap, late=0.0, is_coordinated=False):
    """Returns a run whose rounds begin every ``gap`` seconds, and the requests and the last site's waits after its first rounds.

    Each site is up to a latency late, at random, and the last one ``late`` seconds more.
    """
    run = BucketRun(sites, SETTLED + rounds, timeouts=USUAL, latency=LATENCY, piece_bytes=MAX_OBJECT_BYTES)
    if is_coordinated:
        run.coordinate()
    first, counts, durations = run.clock.monotonic() + 1, {}, []

    def keep_pace(worker, dice):
        began = {}

        def before_round(round):
            if round > SETTLED and worker is run.workers[-1]:
                durations.append(run.clock.monotonic() - began[round - 1])
            due = first + round * gap + dice.uniform(0, LATENCY) + late * (worker is run.workers[-1])
            run.clock.sleep(due - run.clock.monotonic())
            began[round] = run.clock.monotonic()
            counts.setdefault(round, Counter(run.requests))

        return before_round

    for worker in run.workers:
        worker.before_round = keep_pace(worker, random.Random(worker.number))
    run.start().clock.sleep(run.rounds * gap + 2)
    assert all(len(record.contributors) == sites for record in run.end())
    return run, counts[run.rounds] - counts[SETTLED], durations


@pytest.mark.parametrize(("late", "latencies"), [(0.0, 6), (0.25, 3)])
def test_an_exchange_of_two_takes_hardly_more_than_its_six_requests_and_ends_soon(late, latencies):
    run, requests, durations = paced(2, rounds=40, gap=0.5, late=late)
    assert requests.total() < 7 * 40
    assert sum(durations) / len(durations) < latencies * LATENCY
    if late:
        assert {record.author for record in run.records()[SETTLED:]} == {1}, "the last one closes, and waits for nobody"


@pytest.mark.slow
@pytest.mark.parametrize(("sites", "gap"), [(2, 0.5), (4, 2.0), (2, 31.0)])
def test_the_estimate_of_a_day_is_what_a_run_makes(sites, gap):
    _, requests, _ = paced(sites, rounds=32, gap=gap)
    use = DailyUse.of(sites, [1000], gap)
    in_a_day = DAY / (32 * gap)
    assert use.writes == pytest.approx(in_a_day * (requests["write"] + requests["list"]), rel=0.15)
    assert use.reads == pytest.approx(in_a_day * requests["read"], rel=0.2)
    assert use.downloaded_bytes == pytest.approx(sites * (sites - 1) * 1000 * DAY / gap)


@pytest.mark.slow
def test_the_estimate_of_a_day_holds_with_a_coordinator():
    _, requests, durations = paced(8, rounds=32, gap=2.0, is_coordinated=True)
    assert sum(durations) / len(durations) < 1.5
    use, in_a_day = DailyUse.of(8, [1000], 2.0, [900]), DAY / 64
    assert use.writes == pytest.approx(in_a_day * (requests["write"] + requests["list"]), rel=0.15)
    assert use.reads == pytest.approx(in_a_day * requests["read"], rel=0.3)
    assert use.downloaded_bytes == pytest.approx(8 * 1900 * DAY / 2)


def test_the_use_of_a_day_is_told_in_round_numbers():
    told = "2 sites make about 1,100,000 requests and download 220 GB a day, or $23 a day at Amazon S3's usual prices"
    assert str(DailyUse.of(2, [650_000], 0.5)) == told
    assert "download 0.0017 GB a day, or $0.34 " in str(DailyUse.of(2, [1000], 100.0)._replace(writes=68_000, reads=0))


def test_a_payload_has_as_few_pieces_as_a_bucket_allows_and_a_hub_keeps_its_many():
    bucket = MemoryBucket(MemoryObjects())
    assert [len(cut(size, bucket)) for size in (650_000, LARGEST_PIECE_BYTES, 10**8)] == [1, 1, 24]
    assert len(cut(650_000, MemoryStore())) == 10
    most, figure = 2**63, Validation(step=2**63, samples=2**63, loss=-1 / 3)
    progress = Progress(steps=most, tokens=most, loss=1 / 3, anchor=(1 / 3, -1 / 3), effort=(most,) * 6, validation=figure)
    part, piece = Contribution(worker=most, step=most, size=most, progress=progress), b"\n" * LARGEST_PIECE_BYTES
    assert len(part.head(piece)) <= MAX_OBJECT_BYTES
    assert Contribution.from_head(part.head(piece)) == (part, piece)


def test_only_one_piece_of_a_late_payload_is_looked_for():
    run = BucketRun(2, rounds=1, size=8000, timeouts=USUAL)
    asked, get = [], run.workers[0].store.get
    run.workers[0].store.get = lambda name, wait=0.0: asked.append(name) or get(name, wait)
    run.workers[1].before_round = lambda _: run.clock.sleep(60)
    run.start().clock.sleep(60 + USUAL.heartbeat)
    assert run.end()[0].contributors == [0, 1]
    looks = Counter(name.rpartition("/")[2] for name in asked if name.startswith("round/1/from/"))
    assert looks.pop("head") < 60 / USUAL.heartbeat + 15
    assert looks == {str(number): 1 for number in range(1, 20)}


@pytest.mark.parametrize(
    ("heavy_bytes", "most_kept"), [(10**6, rules.FEWEST_KEPT + cleanup.ROUNDS_TO_SWEEP), (1, rules.FEWEST_KEPT)]
)
def test_light_rounds_are_deleted_many_at_a_time_and_heavy_ones_at_once(heavy_bytes, most_kept, monkeypatch):
    monkeypatch.setattr(cleanup, "HEAVY_BYTES", heavy_bytes)
    run = BucketRun(1, rounds=75, size=8, timeouts=USUAL, latency=LATENCY)
    run.start().clock.sleep(75 * 3 * LATENCY)
    records = run.end()
    kept = sorted({int(name.split("/")[1]) for name in list(run.shared.objects) if name.startswith("round/")})
    assert kept == list(range(kept[0], 76))
    assert kept[0] <= records[-1].kept_from
    assert len(kept) <= most_kept + 1
    assert heavy_bytes == 1 or run.requests["list"] == 2


@pytest.mark.slow
def test_a_launcher_follows_a_quick_run_with_few_looks():
    run = BucketRun(1, rounds=400, timeouts=USUAL, piece_bytes=MAX_OBJECT_BYTES)
    run.workers[0].before_round = lambda _: run.clock.sleep(0.5)
    bucket = MemoryBucket(run.shared)
    launcher = run.open(USUAL, bucket)
    run.start().clock.sleep(100)
    before = bucket.requests.total()
    run.clock.sleep(90)
    assert bucket.requests.total() - before < 0.7 * 90
    assert launcher.newest.number >= 2 * (190 - 3 * USUAL.silence) - 1
    run.clock.sleep(10 + USUAL.poll + 1)
    assert launcher.is_over
    assert launcher.newest.number == 400, "a notice makes it look"
    launcher.close()


def test_a_living_site_answers_a_call_in_time_however_long_it_has_been_quiet():
    run = BucketRun(1, rounds=0, latency=10 * LATENCY)
    living = Log(run.open(USUAL, run.new_store()), 0)
    run.clock.sleep(100)
    caller = run.open(USUAL, run.new_store())
    assert caller.is_answered_by([0])
    for each in (caller, living.run_state):
        each.close()


def test_an_exchange_aside_is_quick_although_its_heads_are_deleted_at_once():
    run = BucketRun(2, rounds=0, latency=LATENCY)
    early, late = logs = [Log(run.open(USUAL, run.new_store()), number) for number in (1, 0)]
    run.clock.start_thread(lambda: run.clock.sleep(3) or late.exchange_on_side_channel("loss", 0, b"late"), "the late one")
    began = run.clock.monotonic()
    assert early.exchange_on_side_channel("loss", 0, b"soon").payloads == [b"late", b"soon"]
    assert run.clock.monotonic() - began < 1.5 * 3
    for each in logs:
        each.run_state.close()


def test_the_loser_of_a_race_does_not_write_again_and_again_where_writes_to_a_name_are_limited():
    bucket, attempts = MemoryBucket(MemoryObjects()), []
    bucket.create("record/1", b"the winner's")

    def too_many(name, data):
        attempts.append(name)
        raise Unreachable("the bucket answers TooManyRequests (429)")

    bucket.create = too_many
    assert not Connection(bucket, USUAL, SimulatedClock()).create("record/1", b"the loser's")
    assert len(attempts) == 1


def test_one_late_object_delays_later_looks_little_and_a_habit_that_is_too_long_passes():
    habit = ArrivalEstimate()

    def first_look(comes_after):
        looks = PollSchedule(0.0, USUAL.heartbeat, habit)
        first = looks.due
        while looks.due < comes_after:
            looks.note_miss(looks.due)
        assert looks.due <= max(first, 4 / 3 * comes_after, comes_after + 0.1)
        looks.note_find(looks.due)
        return first

    for comes_after in [0.2] * 30 + [60]:
        first_look(comes_after)
    assert first_look(0.2) < 0.6
    assert [first_look(60) for _ in range(9)][-1] == USUAL.heartbeat
    assert [first_look(0.0) for _ in range(50)][-1] < 0.1
