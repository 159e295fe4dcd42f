"""Training goes on while a checkpoint is completed, and a process that is killed meanwhile loses no checkpoint that was whole."""

import errno
import os
import signal
import time

import pytest
import torch
from torch.distributed import HashStore

from disttrain.training.checkpoint import store as checkpoint, tally
from disttrain.training.checkpoint.saving import Saving
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointStore, Snapshot
from disttrain.worlds.process.shutdown import StopRequest
from tests.waiting import wait_until


def a_worker(folder, x, rank=0, members=(0,), last=1000, said=None):
    """A worker's saving; its state is the tensor ``x``."""
    stopping = Stopping(StopRequest(), folder / "stop", lockstep=True, planned_end=last)
    store = CheckpointStore(folder, rank, lambda: members, "t")
    warn = said.append if said is not None else pytest.fail
    return store, Saving(store, stopping, 1, 60.0, lambda: Snapshot({"x": x}, {"rank": rank}), warn)


def test_training_changes_the_state_while_the_leader_waits_for_the_others(tmp_path):
    x = torch.zeros(1000)
    store, saving = a_worker(tmp_path, x, members=(0, 1))
    _, other = a_worker(tmp_path, x, rank=1, members=(0, 1))
    saving.save(1)
    x += 1
    saving.flush()
    assert store.steps() == []
    other.save(1)
    saving.finish()
    assert store.steps() == [1]
    assert float(store.load(1).shared["x"].sum()) == 0.0


def test_a_newer_checkpoint_and_the_end_wait_for_the_older_one(tmp_path, monkeypatch):
    store, saving = a_worker(tmp_path, torch.zeros(3), last=2)
    seal = checkpoint.seal
    monkeypatch.setattr(checkpoint, "seal", lambda path: time.sleep(0.1) or seal(path))
    saving.save(1)
    assert store.steps() == []
    saving.save(2)
    assert store.steps() == [2, 1]


def test_a_disk_that_is_found_full_later_costs_the_checkpoint_and_not_the_run(tmp_path, monkeypatch):
    said = []
    _, saving = a_worker(tmp_path, torch.zeros(3), last=3, said=said)
    saving.save(1)
    saving.finish()

    def full(path):
        raise OSError(errno.ENOSPC, "No space left on device", str(path))

    monkeypatch.setattr(checkpoint, "seal", full)
    saving.save(2)
    saving.finish()
    (warning,) = said
    assert warning.startswith("checkpoint of step 2 not saved: No space left on device")
    assert warning.endswith("the one of step 1 is whole; training goes on")
    with pytest.raises(RuntimeError, match="checkpoint of step 3 not saved: No space left on device"):
        saving.save(3)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step_00000001"]


def save_for_ever(folder):
    x = torch.zeros(5_000_000)
    _, saving = a_worker(folder, x)
    for step in range(1, 1000):
        x.fill_(step)
        saving.save(step)


@pytest.mark.parametrize("part", ["rank*.pt", "rank*.json"])  # while the state is copied, and when the thread has worked
def test_a_kill_in_the_middle_of_writing_leaves_the_older_ones_whole(server, tmp_path, part):
    worker = server.Process(target=save_for_ever, args=(tmp_path,))
    worker.start()

    def writes_a_later_one():
        assert worker.is_alive()
        return list(tmp_path.glob("step_*[0-9]")) and list(tmp_path.glob(f"*.partial-t/{part}"))

    wait_until(writes_a_later_one, pause=0.001)
    os.kill(worker.pid, signal.SIGKILL)
    worker.join()
    store, _ = a_worker(tmp_path, torch.zeros(0))
    assert store.steps()
    for step in store.steps():
        assert store.fault(step) is None
        assert bool((store.load(step).shared["x"] == step).all())


def hosts_with_their_own_folders(tmp_path, monkeypatch, said):
    store = HashStore()
    monkeypatch.setattr(tally, "default_store", lambda: store)
    hosts = []
    for rank in range(2):
        stopping = Stopping(StopRequest(), tmp_path / "stop", lockstep=True, planned_end=1000)
        own = CheckpointStore(tmp_path / str(rank), rank, lambda rank=rank: [rank], "t", keep=1, has_other_folders=True)
        hosts.append((own, Saving(own, stopping, 1, 0.05, lambda: Snapshot({}, {}), said.append, tally.Tally(rank, 2))))
    return hosts


def test_a_host_keeps_a_checkpoint_that_a_late_one_may_count(tmp_path, monkeypatch):
    said = []
    (first_store, first), (second_store, second) = hosts_with_their_own_folders(tmp_path, monkeypatch, said)
    for saving, step in ((first, 1), (first, 2), (second, 1), (second, 2), (first, 3)):
        saving.save(step)
        saving.finish()
    assert second_store.steps() == [2]
    assert first_store.steps() == [3, 2]
    assert said[0].startswith("checkpoint of step 1 not saved: worker 1 on ")


def test_what_an_abandoned_start_has_left_goes_once_a_checkpoint_counts(tmp_path, monkeypatch):
    CheckpointStore(tmp_path / "0", 0, lambda: [0], "old", has_other_folders=True).save(50, Snapshot({}, {}), lambda _: False)
    (store, first), (_, second) = hosts_with_their_own_folders(tmp_path, monkeypatch, [])
    for saving in (second, first):
        saving.save(1)
        saving.finish()
    assert store.steps() == [1]
