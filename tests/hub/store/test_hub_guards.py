"""A hub refuses what is wrong with a clear message, and its runs lose nothing by it."""

import errno
import os
import shutil
import ssl
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given, settings, strategies as st

from disttrain.core.errors import UserError
from disttrain.hub.server import disk, quota
from disttrain.hub.store.base import Damaged, Refused, Unreachable
from disttrain.hub.store.hub_requests import ROOT
from disttrain.hub.store.join_lines import HubAddress, parse_hub
from disttrain.hub.store.joining import new_line, open_store
from disttrain.hub.store.sealing import MAX_SEALED_BYTES
from disttrain.hub.store.secret import Secret
from tests.hub.store.scenes import CONFIG, scene as scene, scene_with as scene_with


def test_a_wrong_token_starts_no_run(scene):
    for secret in (Secret.new(), scene.line.secret):
        with pytest.raises(UserError, match="the token is wrong"):
            new_line(HubAddress(secret, scene.hub.place).text())
    assert list((scene.folder / "runs").iterdir()) == [scene.objects]


def test_a_wrong_secret_can_do_nothing(scene):
    with open_store(replace(scene.line, secret=Secret.new())) as stranger:
        for call in (lambda: stranger.get("run"), lambda: stranger.create("a", bytes(2**22)), lambda: stranger.delete("")):
            with pytest.raises(Refused, match="no run with this secret"):
                call()


def test_no_other_token_opens_a_run(scene):
    for token in ("", "ä", new_line(scene.hub.address).secret.token, parse_hub(scene.hub.address).secret.token):
        assert scene.ask("DELETE", "", token=token)[0] == 401
        assert scene.ask("GET", "run", token=token)[0] == 401


def test_token_and_size_are_checked_before_the_body_is_awaited(scene):
    assert scene.ask("PUT", "a", "Content-Length: 1000\r\n", token="wrong")[0] == 401
    assert scene.ask("PUT", "a", f"Content-Length: {10**12}\r\n") == (413, f"an object may have {MAX_SEALED_BYTES} bytes")


def test_an_oversized_body_of_unknown_length_is_refused(scene):
    size = MAX_SEALED_BYTES + 1
    body = f"{size:x}\r\n".encode() + bytes(size) + b"\r\n0\r\n\r\n"
    assert scene.ask("PUT", "a", "Transfer-Encoding: chunked\r\n", body)[0] == 413
    assert scene.store.list("") == ["run"]


def test_a_cut_upload_leaves_no_object_and_frees_its_room(scene_with):
    scene = scene_with(arriving_bytes=100_000)
    with scene.send("PUT", "piece", "Content-Length: 90000\r\n", b"half"):
        assert scene.store.get("piece", wait=0.2) is None
        with pytest.raises(Unreachable, match="busy"):
            scene.store.create("other", bytes(90_000))
    assert scene.store.get("piece", wait=0.2) is None
    assert scene.store.create("piece", bytes(90_000))


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
def test_no_name_leads_out_of_a_run(scene, method):
    before = scene.files()
    for name in ("..", "../", "../../secret", "a/../../../secret", "%2e%2e/%2e%2e/secret", "..%2f", "/run", "./", "a" * 300):
        status, reason = scene.ask(method, name, "Content-Length: 1\r\n", b"x")
        assert status == 400
        assert "is no name for an object" in reason
    assert scene.files() == before


def test_no_name_may_be_the_folder_of_another(scene):
    scene.store.create("round/0", b"x")
    for name in ("round", "run/0", "run/0/1"):
        with pytest.raises(Refused, match="folder of another"):
            scene.store.create(name, b"x")
        assert scene.store.get(name) is None


def test_changed_cut_replayed_and_oversized_objects_are_noticed(scene):
    other_run = new_line(scene.hub.address)
    with open_store(other_run) as other:
        other.create("piece", b"weights")
    scene.store.create("piece", b"weights")
    path = scene.objects / "piece"
    whole = path.read_bytes()
    for wrong in (
        whole[:15] + bytes([whole[15] ^ 1]) + whole[16:],
        whole[:-1],
        b"",
        (scene.objects / "run").read_bytes(),
        (scene.folder / "runs" / other_run.secret.run / "piece").read_bytes(),
        whole + bytes(MAX_SEALED_BYTES),
    ):
        path.write_bytes(wrong)
        with pytest.raises(Damaged, match=r"not what a member of this run wrote|more than"):
            scene.store.get("piece")
    path.write_bytes(whole)
    assert scene.store.get("piece") == b"weights"


def test_nothing_stored_holds_plain_text_or_a_secret_of_the_run(scene):
    secret = scene.line.secret
    stored = b"".join(os.fsencode(path) + data for path, data in scene.files().items())
    assert len((scene.objects / "run").read_bytes()) > len(CONFIG)
    for plain in (b"private", secret.value, secret.text().encode(), secret.key, secret.token.encode()):
        assert plain not in stored
    for name in ("secret", "certificate.pem"):
        assert stat.S_IMODE((scene.folder / name).stat().st_mode) == 0o600


def test_a_full_disk_is_a_failure_that_passes(scene, monkeypatch, caplog):
    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    before = scene.files()
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        for _ in range(2):
            with pytest.raises(Unreachable, match="disk is full"):
                scene.store.create("piece", b"x")
        assert not scene.store.create("run", b"x")
        assert scene.store.get("run") == CONFIG
    assert scene.files() == before
    assert caplog.text.count("disk is full") == 1
    assert scene.store.create("piece", b"x")


def test_the_limit_on_disk_holds_until_objects_or_runs_are_deleted(scene_with, monkeypatch):
    scene = scene_with(disk_bytes=100_000)
    assert scene.store.create("round/0", bytes(60_000))
    with pytest.raises(Unreachable, match="100,000 bytes of --max-disk"):
        scene.store.create("round/1", bytes(60_000))
    scene.store.delete("round/")
    assert [path.name for path in scene.objects.iterdir()] == ["run"]
    assert scene.store.create("round/1", bytes(60_000))
    monkeypatch.setattr(quota, "RECOUNT_SECONDS", -60)
    shutil.rmtree(scene.objects)
    with open_store(new_line(scene.hub.address)) as other:
        assert other.create("round/0", bytes(60_000))
    with pytest.raises(Refused, match="the run was deleted"):
        scene.store.create("record/0", b"would begin a second history")


def test_nobody_learns_of_an_object_before_it_is_synced(scene, monkeypatch):
    syncing, may_go_on = threading.Event(), threading.Event()
    synced = []

    def slow_sync(path):
        syncing.set()
        may_go_on.wait(20)
        synced.append(path)

    monkeypatch.setattr(disk, "sync_folder", slow_sync)
    with ThreadPoolExecutor(3) as pool:
        winner = pool.submit(scene.store.create, "record/0", b"first")
        assert syncing.wait(10)
        loser = pool.submit(scene.store.create, "record/0", b"second")
        reader = pool.submit(scene.store.get, "record/0", 20)
        assert scene.store.get("record/0", wait=0.2) is None
        assert not any(each.done() for each in (winner, loser, reader))
        may_go_on.set()
        assert [winner.result(), loser.result(), reader.result()] == [True, False, b"first"]
    assert synced == [scene.objects / "record", scene.objects]


def test_a_run_that_asks_too_often_waits_and_others_do_not(scene_with):
    scene = scene_with(requests_per_second=4)
    with pytest.raises(Unreachable, match="4 requests in a second"):
        list(map(scene.store.get, ["run"] * 100))
    with open_store(new_line(scene.hub.address)) as other:
        assert other.create("run", b"x")
    time.sleep(0.3)
    assert scene.store.get("run") == CONFIG


def is_closed(connection):
    with suppress(ConnectionError, ssl.SSLEOFError):
        return connection.recv(1) == b""
    return True


def test_a_connection_without_a_token_is_dropped_in_time(scene_with):
    scene = scene_with(stranger_seconds=1.0)
    with ThreadPoolExecutor(1) as pool:
        member = pool.submit(scene.store.get, "absent", 1.3)
        assert is_closed(scene.connect())
        assert member.result() is None


def test_a_hub_that_has_no_connection_left_says_so(scene_with, caplog):
    scene = scene_with(connections=1)
    with open_store(scene.line) as newcomer, pytest.raises(Unreachable):
        newcomer.get("run")
    assert "it has 1 connections: move some runs" in caplog.text
    assert scene.store.get("run") == CONFIG


@pytest.mark.parametrize("limit", ["connections", "strangers"])
def test_connections_without_a_token_give_way_to_members(scene_with, limit):
    scene = scene_with(**{limit: 3})
    idle = [scene.connect() for _ in range(4)]
    with open_store(scene.line) as newcomer:
        assert newcomer.get("run") == CONFIG
    assert is_closed(idle[0])


def test_no_request_breaks_the_hub_or_gets_a_token_logged(request, caplog):
    of_earlier_tests = set(threading.enumerate()) - {threading.current_thread()}  # such as a coordinator that is about to end
    scene = request.getfixturevalue("scene")
    parts = st.sampled_from(["/", "..", "a", "%", "%00", "?", "wait=", "nan", "-1", "0", "&", "#", "ä", "\\", " ", "\x00", ROOT])
    headers = ["", "Content-Length: -1\r\n", "Content-Encoding: gzip\r\nContent-Length: 1\r\n", "Upgrade: websocket\r\n", ":\r\n"]

    @settings(max_examples=60, derandomize=True, database=None, deadline=None)
    @given(st.sampled_from(["GET", "PUT", "POST", "PATCH"]), st.lists(parts, max_size=6).map("".join), st.sampled_from(headers))
    def answers(method, path, header):
        status, _ = scene.ask(method, path, header, b"x" * ("gzip" in header))
        assert status in (200, 201, 400, 401, 404, 405, 412)

    answers()
    assert scene.ask("GET", "run", token=scene.line.secret.token + "\x01")[0] == 400
    earlier = {(thread.ident, thread.name) for thread in of_earlier_tests}
    assert not [record for record in caplog.records if (record.thread, record.threadName) not in earlier]
