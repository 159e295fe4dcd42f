"""A hub's owner lists its runs and removes one. Nobody else can, and the hub never does so by itself."""

import os
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from disttrain.cli import main
from disttrain.core.errors import UserError
from disttrain.hub.server import handlers
from disttrain.hub.server.disk import Disk
from disttrain.hub.server.maintenance import list_runs, remove_run
from disttrain.hub.store.base import Refused, Unreachable
from disttrain.hub.store.hub_requests import ROOT
from disttrain.hub.store.join_lines import HubAddress
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from disttrain.hub.store.secret import Secret
from tests.hub.store.scenes import scene as scene, scene_with as scene_with
from tests.releases.archives import folder_of, having

DAY = 86400


def written_ago(path, seconds):
    os.utime(path, (time.time() - seconds,) * 2)


def command(capsys, *arguments):
    with pytest.raises(SystemExit) as end:
        main(arguments)
    assert end.value.code == 0
    return capsys.readouterr().out


def test_runs_are_listed_with_size_and_age_and_one_is_removed(scene_with, capsys):
    scene = scene_with()
    scene.store.create("round/1/piece", bytes(10**6))
    written_ago(scene.objects / "run", 400 * DAY)
    written_ago(scene.objects / "round/1/piece", 5 * 3600)
    empty, name = new_line(scene.hub.address), scene.line.secret.run[:8]
    written_ago(scene.folder / "runs" / empty.secret.run, 600)
    assert command(capsys, "list-runs", scene.hub.address).splitlines() == [
        "run       size     age       last written",
        f"{name}  1.0 MB   400 days  5 h ago",
        f"{empty.secret.run[:8]}  0 bytes  10 min    never",
        "2 runs, 1.0 MB",
    ]
    assert f"{name} is removed, which frees 1.0 MB" in command(capsys, "remove-run", scene.hub.address, name)
    assert [path.name for path in scene.folder.glob("*/*") if path.parent.name != "reserve"] == [empty.secret.run]
    for call in (lambda: scene.store.get("run"), lambda: scene.store.create("run", b"")):
        with pytest.raises(Refused, match="the run was deleted"):
            call()
    remove_run(scene.hub.address, empty.text())
    assert list_runs(scene.hub.address) == "The hub keeps no runs."


def test_a_run_that_may_still_train_needs_force_and_its_room_is_free_at_once(scene_with):
    scene = scene_with(disk_bytes=150_000)
    scene.store.create("large", bytes(100_000))
    with open_store(new_line(scene.hub.address)) as other:
        with pytest.raises(Unreachable, match="disk is full"):
            other.create("large", bytes(100_000))
        with pytest.raises(UserError, match=r"may still train.*--force"):
            remove_run(scene.hub.address, scene.line.text())
        remove_run(scene.hub.address, scene.line.text(), force=True)
        assert other.create("large", bytes(100_000))


def test_a_runs_secret_neither_lists_nor_removes(scene):
    with pytest.raises(UserError, match="a run's line opens only that run"):
        list_runs(scene.line.text())
    for secret in (scene.line.secret, Secret.new()):
        with pytest.raises(UserError, match="the token is wrong"):
            list_runs(HubAddress(secret, scene.hub.place).text())
        with scene.connect() as connection:
            head = f"DELETE {ROOT}runs/{scene.line.secret.run} HTTP/1.1\r\nHost: hub\r\nAuthorization: Bearer {secret.token}"
            connection.sendall(f"{head}\r\n\r\n".encode())
            assert connection.recv(100).startswith(b"HTTP/1.1 401")


def test_mistakes_name_their_cure(scene, tmp_path):
    twin = scene.folder / "runs" / (scene.line.secret.run[:8] + "0" * 24)
    twin.mkdir()
    for address, run, words in [
        (scene.hub.address, "..", "as `disttrain list-runs` shows it"),
        (scene.hub.address, "", "as `disttrain list-runs` shows it"),
        (scene.hub.address, "0123456789", "keeps no run 01234567"),
        (scene.hub.address, twin.name[:8], f"name one of .*{twin.name}"),
        (str(tmp_path), twin.name, "each run is a folder"),
    ]:
        with pytest.raises(UserError, match=words):
            remove_run(address, run, force=True)


def test_a_hub_without_these_requests_is_called_too_old(scene, monkeypatch):
    monkeypatch.setattr(handlers, "ALL_RUNS", "unknown")
    with pytest.raises(UserError, match="too old to list or remove runs"):
        list_runs(scene.hub.address)


def test_an_upload_under_way_does_not_bring_a_removed_run_back(tmp_path, monkeypatch):
    disk, syncing, removed = Disk(tmp_path, 10**6), threading.Event(), threading.Event()
    disk.add_run("a")
    monkeypatch.setattr(os, "fsync", lambda _: syncing.is_set() or (syncing.set(), removed.wait(30)))
    with ThreadPoolExecutor(1) as thread:
        upload = thread.submit(disk.create, "a", "round/1/piece", b"x")
        assert syncing.wait(30)
        assert disk.remove_run("a")
        removed.set()
        with pytest.raises(Refused, match="has been removed"):
            upload.result()
    assert not disk.has_run("a")


@pytest.mark.parametrize("release", having("hub"))
def test_the_runs_in_a_releases_folder_are_listed_and_removed(release, tmp_path):
    folder = shutil.copytree(folder_of(release) / "hub/folder", tmp_path / "hub")
    names = [path.name for path in (folder / "runs").iterdir()]
    with OwnHub("127.0.0.1:0", folder) as hub:
        assert names
        for name in names:
            assert name[:8] in list_runs(hub.address)
            remove_run(hub.address, name[:8], force=True)
        assert list_runs(hub.address) == "The hub keeps no runs."
