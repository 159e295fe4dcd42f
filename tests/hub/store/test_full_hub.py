"""A full hub can be cured: what steers a run finds room when no payload does."""

import gc
import os
import subprocess
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count

import pytest

from disttrain.core.errors import UserError
from disttrain.hub.private.continuing import continue_scripts
from disttrain.hub.private.owner import revoke
from disttrain.hub.protocol import disk_space
from disttrain.hub.protocol.connection import Connection, Timeouts
from disttrain.hub.protocol.messages import Notice
from disttrain.hub.protocol.stopping import stop
from disttrain.hub.server import access_control, disk as hub_disk, handlers, quota
from disttrain.hub.server.disk import Disk
from disttrain.hub.server.handlers import Limits
from disttrain.hub.server.maintenance import remove_run
from disttrain.hub.server.quota import NUM_FILES, RESERVE_BYTES
from disttrain.hub.store.base import Unreachable
from disttrain.hub.store.join_lines import parse_hub
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from disttrain.recording.status.watch import fetch_view
from tests.hub.private.conftest import Study
from tests.hub.protocol.workers import QUICK, RealClock, Run
from tests.waiting import wait_until

LIMIT = 2 * 10**6
BRISK = Timeouts(silence=0.8)


class Place:
    """A hub's folder, on a disk that lacks one thing once it is filled."""

    def __init__(self, disk, lack):
        self.disk, self.folder, self.lack = disk, disk / "hub", lack
        self.limits = Limits(disk_bytes=LIMIT) if lack == "max-disk" else Limits()

    def fill(self, store, folder="round/9999/"):
        """Takes all room, by uploads or from outside."""
        names = (f"{folder}{os.urandom(8).hex()}" for _ in count())
        for size in {"max-disk": (10**5, 0), "bytes": (10**6, 1), "inodes": (0,)}[self.lack]:
            with suppress(OSError, Unreachable):
                for name in names:
                    if self.lack == "max-disk":
                        store.create(name, bytes(size))
                    else:
                        (self.disk / f"filler-{name[-16:]}").write_bytes(bytes(size))
        with pytest.raises(Unreachable, match=r"its disk is full.*remove-run"):
            store.create(f"{folder}more", b"x")

    @property
    def reserve(self):
        return len(os.listdir(self.folder / "reserve"))


@pytest.fixture(params=["max-disk", "bytes", "inodes"])
def place(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    (disk := tmp_path / "disk").mkdir()
    with ExitStack() as stack:
        if request.param != "max-disk":
            command = ["mount", "-t", "tmpfs", "-o", "size=12m,nr_inodes=1000", "tmpfs", disk]
            if subprocess.run(command, capture_output=True).returncode:
                pytest.skip("this sandbox does not let root mount a tmpfs")
            stack.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
        yield Place(disk, request.param)


@pytest.fixture
def hub(place):
    with OwnHub("127.0.0.1", place.folder, place.limits) as hub:
        yield hub


@pytest.fixture
def study(place, monkeypatch):
    monkeypatch.setattr("tests.hub.private.conftest.OwnHub", lambda listen, folder: OwnHub(listen, folder, place.limits))
    with ExitStack() as stack:
        yield Study(place.folder, stack)


def test_a_full_hub_starts_removes_a_run_and_gets_its_reserve_back(place, hub):
    old, line = new_line(hub.address), new_line(hub.address)
    with open_store(old) as store:
        for number in range(16):
            store.create(f"round/1/{number}", bytes(10**5))
    hub.disk.keep("address", hub.address)
    with open_store(line) as store:
        place.fill(store)
        hub.close()
        with OwnHub(f"127.0.0.1:{hub.port}", place.folder, place.limits) as again:
            again.disk.keep("address", hub.address)
            assert place.reserve == NUM_FILES
            assert store.create("again/7/notice/0", b"in new folders")
            assert (place.reserve < NUM_FILES) == (place.lack != "max-disk")
            with pytest.raises(Unreachable, match="its disk is full"):
                store.create("round/1/0", b"x")
            remove_run(hub.address, old.text(), force=True)
            assert store.create("round/1/0", bytes(10**5))
            assert place.reserve == NUM_FILES


def test_a_hub_with_more_than_its_new_limit_still_takes_a_notice(tmp_path):
    with OwnHub("127.0.0.1", tmp_path) as hub, open_store(line := new_line(hub.address)) as store:
        for number in range(2):
            store.create(f"round/1/{number}", bytes(RESERVE_BYTES))
    with OwnHub("127.0.0.1", tmp_path, Limits(disk_bytes=10**5)), open_store(line) as store:
        assert store.create("notice/0", b"stop")
        assert store.room()[:2] == (10**5, 0)


def test_a_site_cannot_use_up_what_its_owner_needs(place, study):
    greedy, _ = study.begin("greedy", "north")
    greedy.create("start/from/0/model", b"for newcomers")
    for folder in ("round/1/from/0/", "round/9/alive/0/", "snapshot/3/from/0/"):
        greedy.create(f"{folder}0", bytes(3 * 10**5))
    place.fill(greedy, "round/2/from/0/")
    notice = Notice(kind="ready", nonce="n", worker=0, text="x" * 15000).encode()
    with pytest.raises(Unreachable, match="its disk is full"):  # noqa: PT012
        for number in range(2, NUM_FILES):
            greedy.create(f"notice/{number}", notice)
    before = study.owner.room().own_bytes
    revoke(study.line, "greedy")
    assert [name for name in study.owner.hub.list("") if "/0-1/" in name] == ["start/from/0-1/model"]
    assert study.register_optimizer(study.owner).ended[0].kind == "gone"
    assert study.owner.room().own_bytes < before - 8 * 10**5


@pytest.mark.parametrize("place", ["max-disk"], indirect=True)
def test_only_the_first_facts_of_a_revoked_site_stay(study, monkeypatch):
    monkeypatch.setattr(access_control, "MOST_METADATA_BYTES", 10**4)
    greedy, north = study.begin("greedy", "north")
    greedy.create("start/from/0/a", b"for newcomers")
    greedy.create("start/from/0/b", bytes(10**5))
    north.create("round/1/from/1/1", b"of another site")
    revoke(study.line, "greedy")
    assert [name for name in study.owner.list("") if "/from/" in name] == ["round/1/from/1/1", "start/from/0/a"]


def test_a_private_run_is_continued_on_a_full_hub(place, study):
    study.begin("north")
    place.fill(study.owner, "owner/")
    continue_scripts(study.line, parse_hub(study.hub.address))
    assert study.owner.last("attempt/") > 0


class HubRun(Run):
    """Two workers in threads, on a real hub."""

    def __init__(self, hub, size=1000):
        self.line, self.stack = new_line(hub.address), ExitStack()
        super().__init__(2, 10**9, size, Timeouts(silence=1, stuck=30, unreachable=30), clock=RealClock())
        self.store = self.new_store()
        self.store.create("run", self.shared.objects["run"])
        for worker in self.workers:
            worker.store = self.new_store()
            worker.before_round = lambda _: self.clock.sleep(0.02)

    def new_store(self):
        return self.stack.enter_context(open_store(self.line))


@pytest.mark.parametrize(
    "place", ["max-disk", *(pytest.param(each, marks=pytest.mark.slow) for each in ("bytes", "inodes"))], indirect=True
)
def test_status_tells_a_full_disk_and_stop_ends_the_run(place, hub):
    run = HubRun(hub)
    with run.stack:
        may_go_on = threading.Event()
        for worker in run.workers:
            worker.before_round = lambda round: round < 3 or may_go_on.wait(30)
        run.start()
        wait_until(lambda: run.store.get("record/2"))
        place.fill(run.store)
        may_go_on.set()
        view = fetch_view(run.new_store(), BRISK)
        assert (view.state, view.is_over, "remove-run" in view.says) == ("hub_full", False, True)
        outcome = stop(run.new_store(), BRISK)
        assert outcome.is_over
        assert "stopped at step 2 without a last round, because its hub is full" in outcome.text
        wait_until(lambda: not any(worker.is_alive for worker in run.workers))
        assert [worker.log.connection.given_up for worker in run.workers] == [f"the run has {disk_space.HALTED}"] * 2
        assert fetch_view(run.new_store(), QUICK).state == "stopped"


@pytest.mark.parametrize("place", ["max-disk"], indirect=True)
def test_dead_workers_on_a_full_hub_are_called_silent(place, hub, monkeypatch):
    monkeypatch.setattr(quota, "REFUSAL_SECONDS", 0.0)
    run = HubRun(hub)
    with run.stack:
        place.fill(run.store)
        assert fetch_view(run.new_store(), QUICK).state == "silent"


@pytest.mark.parametrize("place", ["max-disk"], indirect=True)
@pytest.mark.parametrize(("size", "warnings"), [(10**5, 0), (2 * 10**5, 1)])
def test_an_elastic_run_says_once_that_its_rounds_will_not_fit(hub, caplog, size, warnings):
    run = HubRun(hub, size)
    with run.stack:
        run.rounds = 3
        run.start()
        wait_until(lambda: not any(worker.is_alive for worker in run.workers))
    assert caplog.text.count("needs up to 3.8 MB on its hub, for 9 rounds of 2 sites, and has room for 2.0 MB") == warnings
    assert caplog.text.count("this run needs") == warnings


@pytest.mark.parametrize("place", ["max-disk"], indirect=True)
def test_a_run_is_refused_if_it_can_never_fit_and_warned_if_not_now(hub, caplog, monkeypatch):
    with open_store(new_line(hub.address)) as other, open_store(new_line(hub.address)) as store:
        connection = Connection(store)
        store.create("round/1/0", bytes(10**6))
        disk_space.check_fit(connection, LIMIT, LIMIT, "its means", "compress")
        assert not caplog.text  # its own objects are a part of what it needs
        disk_space.check_fit(Connection(other), LIMIT, LIMIT, "its means", "compress")
        assert "has room for 996.5 kB" in caplog.text
        with pytest.raises(UserError, match=r"needs 4.0 MB for its means.*at most 2.0 MB.*larger --max-disk.*or compress"):
            disk_space.check_fit(connection, 2 * LIMIT, 2 * LIMIT, "its means", "compress")
        monkeypatch.setattr(handlers, "ROOM", "unknown")  # as in an earlier release
        disk_space.check_fit(connection, 2 * LIMIT, 2 * LIMIT, "its means", "compress")
        assert store.room() is None


def test_counting_all_files_holds_nobody_up_and_loses_no_change(tmp_path, monkeypatch):
    disk, counting, may_go_on = Disk(tmp_path, 10**5), threading.Event(), threading.Event()
    disk.add_run("a")
    disk.create("a", "old", bytes(50_000))
    facts_in = quota.file_stats_in

    def slowly(folder):
        facts = list(facts_in(folder))
        counting.set()
        assert may_go_on.wait(10)
        return facts

    monkeypatch.setattr(quota, "file_stats_in", slowly)
    monkeypatch.setattr(quota, "RECOUNT_SECONDS", -60)
    with ThreadPoolExecutor(1) as thread:
        upload = thread.submit(disk.create, "a", "new", bytes(60_000))
        assert counting.wait(10)
        assert disk.read("a", "old") == bytes(50_000)
        disk.forget("a", "old")
        may_go_on.set()
        assert upload.result()
    assert disk.room("a").own_bytes == quota.on_disk(60_000)


def test_a_hubs_memory_does_not_grow_with_the_rounds(tmp_path, monkeypatch):
    """Each round leaves a folder behind, as a beat does that comes after its round's cleanup."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(hub_disk, "MOST_SYNCED_FOLDERS", 16)
    disk = Disk(tmp_path, 10**9)
    disk.add_run("a")

    def after(rounds):
        for round in rounds:
            disk.create("a", f"round/{round}/from/0/head", b"")
            disk.create("a", f"record/{round}", b"", is_of_a_series=True)
            disk.delete("a", f"round/{round}/")
            disk.create("a", f"round/{round}/alive/0/0", b"")
        gc.collect()
        of_this_thread = [tracemalloc.Filter(True, __file__, all_frames=True)]  # earlier tests may have left others
        return len(tracemalloc.take_snapshot().filter_traces(of_this_thread).traces)

    tracemalloc.start(16)
    try:
        before = after(range(20))
        assert after(range(20, 120)) - before < 100
    finally:
        tracemalloc.stop()
