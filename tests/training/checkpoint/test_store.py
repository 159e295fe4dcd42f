"""A checkpoint is whole or not there; what is damaged is named, and what is older stays."""

import errno
import json
import os
import shutil
import sys
import threading
from pathlib import Path

import pytest
import torch
from hypothesis import given, strategies as st
from torch import nn

from disttrain.recording.weights import export_weights
from disttrain.training.checkpoint import store as checkpoint
from disttrain.training.checkpoint.resume import newest_agreed
from disttrain.training.checkpoint.store import CheckpointError, CheckpointStore, Snapshot, rank_file
from disttrain.worlds import StackedWorld


def snapshot(value, rank=0):
    x = torch.full((3, 5), float(value))
    shared = {"x": x, "half": x.bfloat16(), "scalar": torch.tensor(value), "view": x[:, 1:3]}
    return Snapshot({"step": value, "x": shared}, {"rank": rank, "mine": [torch.tensor([rank, value])]})


def store(path, rank=0, members=(0,), **options):
    return CheckpointStore(path, rank, lambda: list(members), token="t", **options)


def five_seconds(waited):
    return waited < 5.0


def no_patience(waited):
    return False


def save_all(path, size, step, **options):
    """All ranks save at once, as they do in a run; the leader's error, if any, is raised."""
    stores = [store(path, rank, range(size), **options) for rank in range(size)]
    others = [threading.Thread(target=s.save, args=(step, snapshot(step, s.rank), five_seconds)) for s in stores[1:]]
    for thread in others:
        thread.start()
    stores[0].save(step, snapshot(step), five_seconds)
    for thread in others:
        thread.join()
    return stores


def test_what_is_saved_is_loaded_bit_by_bit(tmp_path):
    for rank, each in enumerate(save_all(tmp_path, 3, 7)):
        assert each.fault(7) is None
        loaded, saved = each.load(7), snapshot(7, rank)
        assert (loaded.shared["step"], loaded.own["rank"]) == (7, rank)
        ours, theirs = (each.shared["x"] | {"mine": each.own["mine"][0]} for each in (loaded, saved))
        assert ours.keys() == theirs.keys()
        assert all(torch.equal(ours[k], theirs[k]) and ours[k].dtype == theirs[k].dtype for k in ours)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step_00000007"]


def test_views_of_one_flat_buffer_are_saved_as_they_are(tmp_path):
    flat = torch.arange(20.0)
    views = {"a": flat[:8].view(2, 4), "b": flat[8:16], "c": flat[16:20]}
    store(tmp_path).save(1, Snapshot(views, {}), no_patience)
    loaded = store(tmp_path).load(1).shared
    assert all(torch.equal(loaded[name], view) for name, view in views.items())


def test_only_the_newest_stay(tmp_path):
    only = store(tmp_path, keep=2)
    for step in (1, 2, 3):
        only.save(step, snapshot(step), no_patience)
    assert only.steps() == [3, 2]


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A folder with a checkpoint of two members, and their stores."""
    folder = tmp_path_factory.mktemp("saved")
    return folder, save_all(folder, 2, 4)


@given(st.integers(0, 10**9), st.sampled_from([checkpoint.MANIFEST, checkpoint.SHARED, rank_file(0), rank_file(1)]))
def test_any_flipped_byte_is_detected_and_the_file_named(saved, position, name):
    folder, members = saved
    path = folder / "step_00000004" / name
    whole = path.read_bytes()
    data = bytearray(whole)
    data[position % len(data)] ^= 1 << position % 8
    path.write_bytes(data)
    assert any(name in (member.fault(4) or "") for member in members)
    path.write_bytes(whole)
    assert not any(member.fault(4) for member in members)


def test_the_leader_checks_what_no_member_loads(tmp_path):
    save_all(tmp_path, 3, 1)
    (tmp_path / "step_00000001" / rank_file(2)).write_bytes(b"")
    assert rank_file(2) in store(tmp_path, members=(0, 1)).fault(1)


def test_a_truncated_missing_or_unparsable_file_is_named(tmp_path):
    only = store(tmp_path)
    only.save(1, snapshot(1), no_patience)
    shared, manifest = (tmp_path / "step_00000001" / name for name in (checkpoint.SHARED, checkpoint.MANIFEST))
    data = shared.read_bytes()
    shared.write_bytes(data[:-1])
    assert f"{shared} is damaged: {len(data) - 1} bytes instead of {len(data)}" in only.fault(1)
    shared.unlink()
    assert f"{shared} is unreadable" in only.fault(1)
    for text in (
        "",
        "{",
        "[]",
        "{}",
        json.dumps({"format": "6"}),
        json.dumps({"format": 1}),
        json.dumps({"format": 1, "files": 3}),
        "[" * 100_000,
    ):
        manifest.write_text(text)
        assert str(manifest) in only.fault(1)


def test_only_what_is_newer_than_the_first_whole_one_is_verified(tmp_path, monkeypatch):
    only, said, verified, fault = store(tmp_path, keep=3), [], [], CheckpointStore.fault
    for step in (1, 2, 3):
        only.save(step, snapshot(step), no_patience)
    monkeypatch.setattr(CheckpointStore, "fault", lambda self, step: verified.append(step) or fault(self, step))
    damaged = tmp_path / "step_00000003" / checkpoint.SHARED
    damaged.write_bytes(b"")
    assert newest_agreed(only, StackedWorld(1), said.append) == 2
    assert verified == [3, 2]
    assert len(said) == 1
    assert said[0].startswith(f"{damaged} is damaged")


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_saving_takes_memory_for_one_tensor_at_most(tmp_path):
    module = nn.Sequential(*(nn.Linear(1000, 1000, bias=False) for _ in range(20)))  # 80 MB
    state = {name: p.detach().T for name, p in module.named_parameters()}  # not contiguous: one copy is needed of each

    def most_kilobytes():
        return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])

    for save in (
        lambda: store(tmp_path).save(1, Snapshot(state, {}), no_patience),
        lambda: export_weights(module, tmp_path / "model.safetensors"),
    ):
        Path("/proc/self/clear_refs").write_text("5")  # forgets the maximum
        before = most_kilobytes()
        save()
        assert most_kilobytes() - before < 40_000  # half of the whole


@pytest.mark.parametrize("full_at", [checkpoint.SHARED, rank_file(0), "rank00000.json", checkpoint.MANIFEST])
def test_a_full_disk_leaves_the_older_checkpoint_and_says_so(tmp_path, monkeypatch, full_at):
    only = store(tmp_path)
    only.save(1, snapshot(1), no_patience)
    real_open, real_os_open = type(tmp_path).open, os.open

    def open_on_a_full_disk(path, mode="r", *arguments, **options):
        if full_at in path.name and "w" in mode:
            raise OSError(errno.ENOSPC, "No space left on device", str(path))
        return real_open(path, mode, *arguments, **options)

    def os_open_on_a_full_disk(path, flags, *arguments, **options):
        if full_at in str(path) and flags & os.O_CREAT:
            raise OSError(errno.ENOSPC, "No space left on device", str(path))
        return real_os_open(path, flags, *arguments, **options)

    monkeypatch.setattr(type(tmp_path), "open", open_on_a_full_disk)
    monkeypatch.setattr(os, "open", os_open_on_a_full_disk)
    with pytest.raises(CheckpointError, match="checkpoint of step 2 not saved: No space left on device"):
        only.save(2, snapshot(2), no_patience)
    assert only.steps() == [1]
    assert only.fault(1) is None
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step_00000001"]


@pytest.mark.parametrize(("owner", "name"), [(torch, "save"), (torch._C, "PyTorchFileReader")])
def test_a_member_whose_leader_gives_up_while_it_writes_loses_only_that_checkpoint(tmp_path, monkeypatch, owner, name):
    original = getattr(owner, name)

    def after_the_leader_has_given_up(*arguments):
        shutil.rmtree(tmp_path / "step_00000001.partial-t")
        return original(*arguments)

    monkeypatch.setattr(owner, name, after_the_leader_has_given_up)
    with pytest.raises(CheckpointError, match="checkpoint of step 1 not saved: No such file"):
        store(tmp_path, 1, (0, 1)).save(1, snapshot(1, 1), no_patience)


def test_the_leader_does_not_wait_forever_for_a_member(tmp_path):
    with pytest.raises(CheckpointError, match="worker 1 has not written its part"):
        store(tmp_path, members=(0, 1)).save(3, snapshot(3), no_patience)
    assert store(tmp_path).steps() == []


def never_needed(waited):
    pytest.fail("the leader waits for a part that cannot come")


def test_the_leader_does_not_wait_for_a_member_that_has_skipped_the_checkpoint(tmp_path):
    leader, member = (store(tmp_path, rank, (0, 1)) for rank in (0, 1))
    member.save(10, snapshot(10, 1), no_patience)
    with pytest.raises(CheckpointError, match="worker 1 has not written its part"):
        leader.save(5, snapshot(5), never_needed)
    leader.save(10, snapshot(10), never_needed)
    assert [path.name for path in tmp_path.iterdir()] == ["step_00000010"]


def test_the_leader_waits_for_a_member_whose_other_parts_are_older_or_of_another_start(tmp_path):
    leader, member = (store(tmp_path, rank, (0, 1)) for rank in (0, 1))
    member.save(1, snapshot(1, 1), no_patience)
    CheckpointStore(tmp_path, 1, lambda: [0, 1], token="old").save(10, snapshot(10, 1), no_patience)

    def the_member_overtakes(waited):
        for step in (5, 6):
            member.save(step, snapshot(step, 1), no_patience)
        return True

    leader.save(5, snapshot(5), the_member_overtakes)
    assert member.load(5).own["rank"] == 1


@pytest.mark.parametrize("step", [5, 10])
def test_the_leader_stops_waiting_when_another_has_saved_in_its_place(tmp_path, step):
    successor = store(tmp_path, 1, (1,))

    def the_successor_saves(waited):
        assert not successor.steps(), "the leader waits in a folder that is gone"
        successor.save(step, snapshot(step, 1), no_patience)
        return True

    with pytest.raises(CheckpointError, match="worker 2 has not written its part"):
        store(tmp_path, 0, (0, 2)).save(5, snapshot(5), the_successor_saves)
    assert successor.steps() == [step]
    assert successor.fault(step) is None


def test_what_a_crash_left_half_written_is_nobodys(tmp_path):
    partial = tmp_path / "step_00000005.partial-old"
    partial.mkdir()
    (partial / "rank00001.json").write_text("{}")
    leader = store(tmp_path, members=(0, 1))
    assert leader.steps() == []
    with pytest.raises(CheckpointError, match="worker 1"):
        leader.save(5, snapshot(5), no_patience)
    leader.forget_leftovers()
    assert not partial.exists()


def test_a_new_worker_takes_the_first_ones_part(tmp_path):
    save_all(tmp_path, 2, 1)
    assert store(tmp_path, rank=5, members=(0, 1, 5)).load(1).own["rank"] == 0


def test_a_checkpoint_saved_again_replaces_the_damaged_one(tmp_path):
    only = store(tmp_path)
    only.save(1, snapshot(1), no_patience)
    (tmp_path / "step_00000001" / checkpoint.SHARED).write_bytes(b"")
    only.save(1, snapshot(1), no_patience)
    assert only.fault(1) is None
