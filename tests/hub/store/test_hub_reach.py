"""A hub is reached through restarts, proxies and bad links, and its client says what is in the way."""

import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

from disttrain.core.errors import UserError
from disttrain.hub.protocol.connection import Timeouts
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store import base as store_base
from disttrain.hub.store.base import Damaged, NobodyListens, Refused, Unreachable
from disttrain.hub.store.hub_requests import HUB_HEADER, START_HEADER
from disttrain.hub.store.joining import JoinLine, OwnHub, new_line, open_store
from disttrain.hub.store.places import HubPlace, is_loopback
from disttrain.hub.store.secret import Secret
from tests.hub.store.canned import canned
from tests.hub.store.relay import Relay, loopback_certificate
from tests.hub.store.servers import free_port, use_keys


@pytest.fixture(autouse=True)
def no_proxy_of_this_machine(monkeypatch):
    use_keys(monkeypatch)


@pytest.fixture
def hub(tmp_path):
    with OwnHub("127.0.0.1", tmp_path / "hub") as hub:
        yield hub


@pytest.fixture
def trusted(tmp_path, monkeypatch):
    """A server's TLS context whose certificate this process trusts."""
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "proxy.pem"))
    return loopback_certificate(tmp_path / "proxy.pem")


def moved(line, **changes):
    return replace(line, place=replace(line.place, **changes))


def listening_or_skip(host):
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        pytest.skip(f"this machine's loopback has no address {host}")


def test_a_restarted_hub_has_the_same_address_and_objects(tmp_path):
    with OwnHub("127.0.0.1", tmp_path) as first, ThreadPoolExecutor(1) as pool, open_store(new_line(first.address)) as store:
        store.create("record/0", b"kept")
        waiting = pool.submit(store.get, "record/1", 20)
        time.sleep(0.1)
        first.close()
        assert isinstance(waiting.exception(timeout=10), Unreachable)
        with pytest.raises(NobodyListens):
            store.get("record/0")
        (tmp_path / "incoming" / "half").write_bytes(b"an upload that a crash has cut")
        with OwnHub("127.0.0.1", tmp_path) as second:
            assert second.address == first.address
            assert not store.create("record/0", b"other")
            assert store.get("record/0") == b"kept"
            assert not list((tmp_path / "incoming").iterdir())


@pytest.mark.parametrize("listen", ["::1", "[::1]:0"])
def test_a_hub_listens_on_ipv6(tmp_path, listen):
    listening_or_skip("::1")
    with OwnHub(listen, tmp_path) as hub:
        line = JoinLine.parse(new_line(hub.address).text())
        with open_store(line) as store:
            assert store.create("run", b"x")
        assert line.host == "::1"


def test_a_hub_that_cannot_start_says_why(tmp_path, hub):
    with pytest.raises(UserError, match="another hub is using"):
        OwnHub("127.0.0.1", tmp_path / "hub")
    with pytest.raises(UserError, match=f"cannot listen on 127.0.0.1:{hub.port}: Address already in use"):
        OwnHub(f"127.0.0.1:{hub.port}", tmp_path / "other")
    with pytest.raises(UserError, match="--listen: a host must be written as"):
        OwnHub("127.0.0.1:port", tmp_path / "other")
    with pytest.raises(UserError, match="--behind must be"):
        OwnHub("127.0.0.1", tmp_path / "other", behind="http://127.0.0.1")
    (tmp_path / "other" / "secret").write_text("cut")
    with pytest.raises(UserError, match="is damaged"):
        OwnHub("127.0.0.1", tmp_path / "other")
    with pytest.raises(UserError, match="cannot keep its files"):
        OwnHub("127.0.0.1", tmp_path / "other" / "secret")


def test_a_hub_leaves_a_folder_of_other_files_alone(tmp_path):
    (tmp_path / "incoming").mkdir()
    (tmp_path / "incoming" / "letter.txt").write_text("mine")
    with pytest.raises(UserError, match="a folder of its own"):
        OwnHub("127.0.0.1", tmp_path)
    assert (tmp_path / "incoming" / "letter.txt").read_text() == "mine"


def test_https_proxy_is_used_and_sees_no_token(tmp_path, monkeypatch):
    listening_or_skip("127.0.0.2")
    with OwnHub("127.0.0.2", tmp_path) as hub, Relay(("127.0.0.2", hub.port), is_proxy=True) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:password@127.0.0.1:{proxy.port}")
        line = new_line(hub.address)
        with open_store(line) as store:
            assert store.create("run", b"x")
            assert store.get("run") == b"x"
        assert [head.split()[:2] for head in proxy.requests] == [["CONNECT", f"127.0.0.2:{hub.port}"]] * 2
        assert "Proxy-Authorization: Basic" in proxy.requests[1]
        assert line.secret.token not in proxy.requests[1] + proxy.seen["up"].decode("latin-1")
        with open_store(moved(line, pin=bytes(32))) as store, pytest.raises(Refused, match="another certificate"):
            store.get("run")

        monkeypatch.setenv("HTTPS_PROXY", f"http://me:password@127.0.0.1:{free_port()}")
        with open_store(line) as store, pytest.raises(Unreachable, match="through the proxy") as caught:
            store.get("run")
        assert not isinstance(caught.value, NobodyListens)
        assert "password" not in str(caught.value)
        with canned(lambda *_: (407, {}, b"")) as port:
            monkeypatch.setenv("HTTPS_PROXY", f"127.0.0.1:{port}")
            with open_store(line) as store, pytest.raises(Refused, match="status 407"):
                store.get("run")
        monkeypatch.setenv("NO_PROXY", "127.0.0.2")
        with open_store(line) as store:
            assert store.get("run") == b"x"


def test_a_proxy_that_speaks_tls_is_blamed_itself_and_not_the_hub(tmp_path, monkeypatch):
    listening_or_skip("127.0.0.2")
    tls = loopback_certificate(tmp_path / "proxy.pem")
    with OwnHub("127.0.0.2", tmp_path / "hub") as hub, Relay(("127.0.0.2", hub.port), is_proxy=True, tls=tls) as proxy:
        line = new_line(hub.address)
        monkeypatch.setenv("HTTPS_PROXY", f"https://127.0.0.1:{proxy.port}")
        with open_store(line) as store, pytest.raises(Refused, match="write HTTPS_PROXY as http://HOST:PORT"):
            store.get("run")
        with open_store(moved(line, pin=None)) as store, pytest.raises(Refused, match=f"^the proxy 127.0.0.1:{proxy.port} shows"):
            store.get("run")
        assert not proxy.requests


def test_a_reverse_proxy_without_a_free_connection_is_suspected(trusted):
    """nginx then closes new connections, or answers with 500 if it has none left towards the hub."""

    def hang_up(*_):
        raise ConnectionError

    for answer in (hang_up, lambda *_: (500, {}, b"")):
        with canned(answer, trusted) as port:
            line = JoinLine(Secret.new(), HubPlace("127.0.0.1", port))
            with open_store(line) as store, pytest.raises(Unreachable, match="100 connections for each worker"):
                store.get("run")


def test_a_hub_works_behind_a_reverse_proxy_with_a_path(tmp_path, trusted, monkeypatch):
    port = free_port()
    with (
        Relay(("127.0.0.1", port), tls=trusted) as proxy,
        OwnHub(f"127.0.0.1:{port}", tmp_path / "hub", behind=f"https://127.0.0.1:{proxy.port}/team/hub/") as hub,
    ):
        line = JoinLine.parse(new_line(hub.address).text())
        with open_store(line) as store:
            assert store.create("run", b"the plain config")
            assert store.get("run") == b"the plain config"
        assert b"PUT /team/hub/disttrain.v1/" in proxy.seen["up"]
        assert b"plain config" not in proxy.seen["up"] + proxy.seen["down"]
        monkeypatch.delenv("SSL_CERT_FILE")
        with open_store(line) as store, pytest.raises(Refused, match="does not trust"):
            store.get("run")


@pytest.mark.parametrize(
    ("answer", "error", "words"),
    [
        ((404, {}, b"no such page"), Unreachable, "another server answers there, with status 404"),
        ((200, {}, b"log in"), Unreachable, "status 200"),
        ((502, {}, b""), Unreachable, "status 502"),
        ((307, {"Location": "/elsewhere"}, b""), Unreachable, "status 307"),
        ((413, {}, b""), Refused, "let it pass 5 MB"),
        ((200, {HUB_HEADER: "1", "Content-Length": 10**12}, b"x"), Damaged, "more than"),
        ((200, {HUB_HEADER: "1", "Content-Length": 99, "Connection": "close"}, b"cut"), Unreachable, "broke"),
        ((200, {HUB_HEADER: "1"}, b"x"), Refused, r"a release before 0\.3\.0: upgrade disttrain there"),
        ((400, {HUB_HEADER: "1", START_HEADER: "1"}, b"a\x1b[2Jb"), Refused, r"refuses: a \[2Jb"),
    ],
)
def test_a_wrong_answer_is_not_taken_for_an_object_or_its_absence(trusted, answer, error, words):
    with canned(lambda *_: answer, trusted) as port:
        line = JoinLine(Secret.new(), HubPlace("127.0.0.1", port))
        with open_store(line) as store, pytest.raises(error, match=words) as caught:
            store.get("run")
    assert line.secret.token not in "".join(traceback.format_exception(caught.value))


def test_another_certificate_is_final_only_before_the_right_one_was_seen(tmp_path, hub):
    line = new_line(hub.address)
    with open_store(line) as veteran, open_store(line) as newcomer:
        veteran.get("run")
        hub.close()
        with OwnHub(f"127.0.0.1:{hub.port}", tmp_path / "other"):
            with pytest.raises(Refused, match="another certificate"):
                newcomer.get("run")
            with pytest.raises(Unreachable, match="another certificate"):
                veteran.get("run")


def test_slow_transfers_outlast_the_time_of_a_stall(hub, monkeypatch):
    monkeypatch.setattr(store_base, "STALL_SECONDS", 1.0)
    data = os.urandom(250_000)
    with (
        Relay(("127.0.0.1", hub.port), bytes_per_second=100_000) as link,
        open_store(line := new_line(hub.address)) as near,
        open_store(moved(line, port=link.port)) as far,
        ThreadPoolExecutor(3) as pool,
    ):
        near.create("down", data)
        calls = [pool.submit(far.create, "up", data), pool.submit(far.get, "down"), pool.submit(far.get, "absent", 2)]
        counts = set()
        while not calls[1].done():
            counts.add(far.traffic.received_bytes // 50_000)
            time.sleep(0.02)
        assert [call.result() for call in calls] == [True, data, None]
        assert near.get("up") == data
        assert len(counts) >= 3
        assert far.traffic.sent_bytes >= len(link.seen["up"]) > len(data)


def test_a_dead_link_costs_one_stall_however_many_connections_it_had(hub, monkeypatch):
    with Relay(("127.0.0.1", hub.port)) as link, open_store(moved(new_line(hub.address), port=link.port)) as store:
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(store.get, "abcd", [0.2] * 4)) == [None] * 4
        link.forget_connections()
        with monkeypatch.context() as patch:
            patch.setattr(store_base, "STALL_SECONDS", 0.5)
            with pytest.raises(Unreachable, match="nothing has moved"):
                store.create("piece", bytes(10_000))
        assert store.create("piece", bytes(10_000))


@pytest.mark.slow
def test_the_command_needs_no_torch_and_loses_nothing_when_it_is_killed(tmp_path):
    program = [sys.executable, "-X", "importtime", "-m", "disttrain"]
    command = [*program, "hub", "--listen", f"127.0.0.1:{free_port()}", "--folder", str(tmp_path / "hub")]
    addresses = []
    for ending in (signal.SIGKILL, signal.SIGTERM):
        with (tmp_path / "log").open("a") as log, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as hub:
            try:
                addresses.append(hub.stdout.readline())
                if len(addresses) == 1:
                    environment = os.environ | {"HUB": addresses[0]}
                    text = subprocess.check_output([*program, "new-run", "env:HUB"], env=environment, stderr=log, text=True)
                with open_store(JoinLine.parse(text)) as store:
                    assert store.create("record/0", b"x") == (len(addresses) == 1)
            finally:
                hub.send_signal(ending)
    log = (tmp_path / "log").read_text()
    assert hub.returncode == 0
    assert addresses[0] == addresses[1]
    assert addresses[0].partition("@")[0] not in log
    assert "torch" not in {line.rpartition("|")[2].strip() for line in log.splitlines()}


def three_rounds(line, spec, worker):
    """Returns whether each round brought all eight payloads, and the number of failed requests."""
    with closing(RunState.open(open_store(line), Timeouts(silence=60), spec)) as run_state:
        log = Log(run_state, worker)
        payloads = [[bytes([each, round]) * 300_000 for each in range(8)] for round in range(3)]
        whole = [log.exchange(round, everybody[worker]).payloads == everybody for round, everybody in enumerate(payloads)]
        return whole, run_state.connection.failures


@pytest.mark.slow
def test_eight_workers_exchange_rounds_through_one_hub_without_a_failed_request(hub):
    work = partial(three_rounds, new_line(hub.address), new_spec(8))
    with ProcessPoolExecutor(8, multiprocessing.get_context("spawn")) as pool:
        assert list(pool.map(work, range(8))) == [([True] * 3, 0)] * 8


def test_a_name_that_begins_like_the_loopback_is_another_host():
    assert [is_loopback(host) for host in ("127.0.0.1", "localhost", "127.example.com")] == [True, True, False]
