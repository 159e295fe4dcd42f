"""Few heartbeats are kept of a round that stays open, and every reader still counts all of them."""

from contextlib import closing

from disttrain.hub.protocol.heartbeats import send_heartbeats
from disttrain.hub.store import numbering
from disttrain.hub.store.numbering import RECENT_HEARTBEATS, needless_after
from tests.hub.protocol.workers import QUICK, BucketRun

FOLDER = "again/0/round/7/alive/c2/"


def counted_by_an_earlier_release(kept, known):
    taken, stride = known - 1, 1
    while f"{FOLDER}{taken + stride}" in kept:
        taken, stride = taken + stride, 2 * stride
    free = taken + stride
    while free - taken > 1:
        middle = (taken + free) // 2
        taken, free = (middle, free) if f"{FOLDER}{middle}" in kept else (taken, middle)
    return free


def test_an_earlier_release_counts_rightly_from_nothing_and_from_a_recent_count():
    kept = set()
    for count in range(1, 2200):
        kept.add(name := f"{FOLDER}{count - 1}")
        kept.difference_update(needless_after(name))
        assert len(kept) <= RECENT_HEARTBEATS + 2 * count.bit_length()
        for known in (0, count - 1, max(0, count - RECENT_HEARTBEATS)):
            assert counted_by_an_earlier_release(kept, known) == count


def test_only_heartbeats_make_others_needless():
    assert not any(needless_after(f"{folder}{number}") for folder in ("round/7/from/2/", "record/") for number in range(300))


def test_a_bucket_keeps_few_heartbeats_and_a_reader_that_has_slept_finds_the_newest(monkeypatch):
    monkeypatch.setattr(numbering, "RECENT_HEARTBEATS", 8)
    run, sent, counts = BucketRun(1, 1), [], [0]
    with closing(run.open(QUICK, run.new_store())) as sender, closing(run.open(QUICK, run.new_store())) as reader:

        def after_each(number):
            sent.append(number)
            if number in (19, 20, 100):
                counts.append(reader.count_heartbeats(1, 0, counts[-1]))

        send_heartbeats(sender.connection, "round/1/", 0, lambda: len(sent) == 100, lambda: b"", after_each)
    assert counts == [0, 19, 20, 100]
    assert sum("/alive/" in name for name in run.shared.objects) < 25
