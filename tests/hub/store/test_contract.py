"""What ``Store`` promises, asked of every store."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from disttrain.hub.store.base import MAX_NAME_LENGTH, MAX_OBJECT_BYTES, Refused
from disttrain.hub.store.joining import JoinLine, OwnHub, new_line, open_store
from tests.hub.store.memory import MemoryObjects, MemoryStore
from tests.hub.store.servers import minio, use_keys


@pytest.fixture(scope="module", params=["memory", "folder", "hub", pytest.param("bucket", marks=pytest.mark.slow)])
def place(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    if request.param == "hub":
        with OwnHub("127.0.0.1", folder) as hub:
            yield hub.address
    elif request.param == "bucket":
        with minio(folder) as bucket:
            yield bucket
    else:
        yield str(folder) if request.param == "folder" else None


@pytest.fixture
def new_run(place, monkeypatch):
    """Returns a function that starts a run, and returns two members' stores."""
    use_keys(monkeypatch)
    with ExitStack() as stack:

        def start():
            if place is None:
                shared = MemoryObjects()
                return MemoryStore(shared), MemoryStore(shared)
            line = new_line(place).text()
            return [stack.enter_context(open_store(JoinLine.parse(line))) for _ in range(2)]

        yield start


def test_one_object_can_be_deleted_also_twice(new_run):
    one, other = new_run()
    for name in ("a/1", "a/10"):
        one.create(name, b"")
    for _ in range(2):
        one.forget("a/1")
    assert other.list("") == ["a/10"]


def test_objects_of_any_allowed_size_and_name_arrive_whole(new_run):
    one, other = new_run()
    assert other.list("") == []
    objects = {"empty": b"", "a/b-c/d_0": b"x", "n" * MAX_NAME_LENGTH: b"long", "largest": os.urandom(MAX_OBJECT_BYTES)}
    for name, data in objects.items():
        assert other.get(name) is None
        assert one.create(name, data)
        assert other.get(name) == data


def test_exactly_one_of_concurrent_creates_wins_and_its_data_stay(new_run):
    stores = new_run()
    start = threading.Barrier(8)

    def race(racer):
        start.wait()
        won = stores[racer % 2].create("record/0", bytes([racer]) * 50_000)
        return won, stores[racer % 2].get("record/0")

    with ThreadPoolExecutor(8) as pool:
        won, seen = zip(*pool.map(race, range(8)), strict=True)
    assert sum(won) == 1
    assert not stores[0].create("record/0", b"late")
    assert {*seen, stores[1].get("record/0")} == {bytes([won.index(True)]) * 50_000}


def test_a_get_waits_its_time_for_an_object_that_does_not_come(new_run):
    one, _ = new_run()
    began = time.monotonic()
    assert one.get("absent", wait=0.2) is None
    assert 0.19 < time.monotonic() - began < 10


def test_waiting_calls_hold_up_no_other_and_end_when_their_objects_appear(new_run):
    one, _ = new_run()
    began = time.monotonic()
    with ThreadPoolExecutor(40) as pool:
        waiting = [pool.submit(one.get, f"piece/{number % 10}", 20) for number in range(40)]
        time.sleep(0.2)
        for number in range(10):
            assert one.create(f"piece/{number}", bytes([number]))
        assert [each.result() for each in waiting] == [bytes([number % 10]) for number in range(40)]
    assert time.monotonic() - began < 19


def test_a_prefix_means_whole_parts_of_names(new_run):
    one, other = new_run()
    for name in ("round/10/a", "round/1/b/0", "round/1/a", "run"):
        one.create(name, b"x")
    assert other.list("round/1/") == ["round/1/a", "round/1/b/0"]
    assert other.list("none/") == []
    other.delete("round/1/")
    other.delete("round/1/")
    assert one.list("") == ["round/10/a", "run"]
    assert one.get("round/1/a") is None
    one.delete("")
    assert other.list("") == []
    assert other.create("round/1/a", b"again")


def test_many_prefixes_are_deleted_at_once_and_no_others(new_run):
    one, other = new_run()
    for name in ("round/1/a", "round/10/a", "round/11/a/b", "round/110/a", "run", "snapshot/1/0"):
        one.create(name, b"x")
    other.delete_many(["round/10/", "round/11/", "round/12/"])
    assert one.list("") == ["round/1/a", "round/110/a", "run", "snapshot/1/0"]
    other.delete_many(["round/1/", "snapshot/"])
    assert one.list("") == ["round/110/a", "run"]


def test_members_may_delete_the_same_objects_at_once(new_run):
    stores = new_run()
    for number in range(12):
        stores[0].create(f"round/{number % 3}/{number}", b"x")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: stores[number % 2].delete("round/"), range(4)))
    assert stores[0].list("") == []


def test_runs_in_one_place_do_not_see_each_other(new_run):
    one, other = new_run()[0], new_run()[0]
    assert one.create("run", b"one")
    assert other.create("run", b"other")
    other.delete("")
    assert one.get("run") == b"one"


def test_bad_names_and_oversized_objects_are_refused(new_run):
    one, _ = new_run()
    for name in ("", "..", "../a", "a/../b", "/a", "a//b", "a/", "A", "a b", "a\n", "a?b", "%2e", "ä", "n" * 201):
        with pytest.raises(Refused, match="no name"):
            one.create(name, b"x")
        with pytest.raises(Refused, match="no name"):
            one.get(name)
    for prefix in ("a", "../", "/"):
        for call in (one.list, one.delete):
            with pytest.raises(Refused):
                call(prefix)
    with pytest.raises(Refused, match="may have"):
        one.create("large", bytes(MAX_OBJECT_BYTES + 2000))
    assert one.list("") == []


def test_bytes_are_counted_once_with_little_overhead(new_run):
    one, other = new_run()
    one.create("piece", bytes(10**6))
    other.get("piece")
    assert 10**6 <= one.traffic.sent_bytes < 1.15 * 10**6  # a busy loopback repeats segments of 64 KiB
    assert 10**6 <= other.traffic.received_bytes < 1.03 * 10**6
    assert one.traffic.received_bytes + other.traffic.sent_bytes < 30_000


def test_closing_ends_waiting_calls_and_refuses_later_ones(new_run):
    one, _ = new_run()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(one.get, "absent", 20)
        time.sleep(0.1)
        one.close()
        assert isinstance(waiting.exception(timeout=10), Refused)
    with pytest.raises(Refused, match="closed"):
        one.create("late", b"")
    one.close()
