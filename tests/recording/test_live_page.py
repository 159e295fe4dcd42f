"""``disttrain status --web`` follows a run, stays small, and shows nothing that it should not."""

import json
import random
import re
import signal
import sys
import threading
from collections import Counter
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest

from disttrain.core.errors import UserError
from disttrain.hub.protocol import sites
from disttrain.hub.protocol.messages import PROTOCOL, RunSpec
from disttrain.hub.store.base import NobodyListens, Refused, Unreachable
from disttrain.hub.store.joining import new_line, open_store
from disttrain.recording.status import watch as watching
from disttrain.recording.status.history import MOST_STRETCHES, RECENT_ROUNDS, History
from disttrain.recording.status.server import PageServer
from disttrain.recording.status.watch import Watch
from tests.browser import chromium, needs_chromium
from tests.hub.protocol.workers import QUICK
from tests.hub.protocol.written_runs import PATIENT, beating, record_of, with_records, written
from tests.hub.store.memory import MemoryStore
from tests.launch.launchers import Launched
from tests.training.small_run import train, write_config
from tests.waiting import wait_until

MARKUP = "<img src=x onerror=alert(1)>"


class Counted(MemoryStore):
    """Counts the objects that it has handed out. While it has an ``error``, it raises that."""

    def __init__(self, shared, bills_requests=False):
        super().__init__(shared)
        self.bills_requests = bills_requests
        self.reads = Counter()
        self.error = None

    def get(self, name, wait=0.0):
        data = super().get(name, wait)
        if self.error:
            raise self.error
        with self.shared.changed:
            self.reads[name] += data is not None
        return data


@contextmanager
def watched(store, timeouts=QUICK):
    with closing(Watch(store, timeouts)) as watch:
        watch.start()
        yield watch


def reaches(watch, state):
    return wait_until(lambda: (view := watch.view()).state == state and view, 20)


def get(server, path, host="localhost:9000", token=None):
    with closing(HTTPConnection(*server.server_address, timeout=60)) as connection:
        connection.request("GET", (f"/{server.token}" if token is None else token) + path, headers={"Host": host})
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read().decode()


def test_the_page_follows_a_run_and_shows_neither_markup_nor_secrets(tmp_path):
    line = new_line(str(tmp_path))
    store = open_store(line)
    with watched(open_store(line)) as watch, PageServer(watch, str(line)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            assert "No site has begun a run" in get(server, "/news")[2]
            notices = [("hello", None, MARKUP), ("heir", None, line.text()), ("gone", 3, f"{MARKUP} {line.text()}")]
            notices += [("coordinates", None, MARKUP), ("stop", None, MARKUP)]
            for name, data in reversed(written(notices, [[0, 1, 2, 3], [0, 1]], coordinator=3).shared.objects.items()):
                store.create(name, data)
            wait_until(lambda: watch.view().exchanges == 2)
            texts = {path: get(server, path)[2] for path in ("/", "/page.js", "/news", "/figures", "/status.json")}
            assert "default-src 'none'" in get(server, "/")[1]["Content-Security-Policy"]
            for host in ("rebound.example", "127.0.0.1.rebound.example:80", "localhost@rebound.example", ""):
                assert get(server, "/news", host)[0] == 403
            refused = [
                get(server, path, token=token) for path in texts for token in ("", "/", f"/{server.token[:-1]}", "/%C3%A4")
            ]
            refused.append(get(server, "/", "rebound.example"))
            assert {(status, server.token in text) for status, _, text in refused} == {(403, False)}
            assert server.url.endswith(f"/{server.token}/")
            assert get(server, "/../page.py")[0] == 404
            assert server.server_address[0] == "127.0.0.1"
            with pytest.raises(UserError, match="give another --port"):
                PageServer(watch, "", server.server_address[1])
        finally:
            server.shutdown()
            store.close()
    assert not [path for path, text in texts.items() if line.secret.text() in text or line.secret.token in text]
    parts = json.loads(texts["/news"]) | json.loads(texts["/figures"])
    assert all(f'id="{place}"' in texts["/"] for place in parts)
    assert not [place for place, html in parts.items() if "<img" in html]
    assert all("&lt;img" in parts[place] for place in ("summary", "sites", "parts"))
    assert 'id="loss-site-3"' in parts["curves"]
    assert not re.search(r'(src|href)="(?!#|page.js|status.json|data:)', texts["/"] + "".join(parts.values()))
    assert json.loads(texts["/status.json"])["sites"][3]["state"] == "gone"


@pytest.mark.parametrize("bills_requests", [False, True], ids=["hub", "bucket"])
def test_no_record_is_read_twice_and_a_long_past_is_sampled(monkeypatch, bills_requests):
    monkeypatch.setattr(watching, "EARLIER_FOR_A_PAGE", 100)
    store = with_records(written(), map(record_of, range(1, 1001)))
    counted = Counted(store.shared, bills_requests)
    with watched(counted) as watch:
        wait_until(lambda: watch.view().exchanges_read == 100 + RECENT_ROUNDS)
        with_records(store, map(record_of, range(1001, 1041)))
        view = wait_until(lambda: (view := watch.view()).exchanges_read == 140 + RECENT_ROUNDS and view)
    reads = +Counter({name: count for name, count in counted.reads.items() if name.startswith("record/")})
    assert set(reads.values()) == {1}
    assert len(reads) < view.exchanges_read + 20  # the search for the newest
    assert (view.exchanges, view.sites[0].sent_bytes, view.sites[0].counted) == (1040, 1040e6, RECENT_ROUNDS)


def test_a_history_is_bounded_and_the_same_in_any_order():
    site_slots = sites.site_slots(RunSpec(protocol=PROTOCOL, founders=3, place="p", host="h"), [])
    records = [record_of(number) for number in range(1, 1025)]
    records += [record_of(number, [0], late={1: (0,)}) for number in range(1025, 2049)]
    for order in (records, random.Random(0).sample(records, len(records))):
        history = History()
        for record in order:
            history.add(record, site_slots)
        assert sorted(history.recent) == list(range(2049 - RECENT_ROUNDS, 2049))
        assert history.curve("loss") == [(128 * point, 3 if point <= 64 else 2) for point in range(1, 129)]
        assert len(history.curve("loss")) <= MOST_STRETCHES
        assert history.spans(1) == [(0, 8192, "counted"), (8192, 16384, "late")]
        assert history.spans(2) == [(0, 8192, "counted")]


def test_a_site_without_beats_is_silent_while_its_round_is_still_open():
    store = with_records(written(), [record_of(1)])
    with watched(MemoryStore(store.shared), PATIENT) as watch, beating(store, 2, workers=(0, 1)):
        wait_until(lambda: [site.state for site in watch.view().sites] == ["training", "training", "silent"], 20)


@pytest.mark.parametrize(
    ("serves_hub", "newest", "error", "state"),
    [
        (True, {"steps": 8}, NobodyListens, "finished"),
        (True, {"stop_at": 16}, NobodyListens, "stopped"),
        (True, {}, NobodyListens, "hub_gone"),
        (True, {"steps": 8}, Unreachable, "unreachable"),
        (False, {}, NobodyListens, "unreachable"),
    ],
)
def test_the_end_of_a_first_hosts_hub_is_told_from_an_outage(serves_hub, newest, error, state):
    store = with_records(MemoryStore(), [record_of(1, **newest)])
    store.create("run", RunSpec(protocol=PROTOCOL, founders=3, place="p", host="h", serves_hub=serves_hub).encode())
    counted = Counted(store.shared)
    with watched(counted) as watch:
        counted.error = error("the hub is away")
        assert reaches(watch, state).step == 8
        counted.error = None
        reaches(watch, "silent")
        counted.error = Refused("it has no such run")
        wait_until(lambda: "cannot be read any more. The reason: it has no such run" in watch.view().says, 20)


def test_a_run_that_begins_again_is_followed():
    store = written([("gone", worker, "a typo") for worker in range(3)])
    with watched(MemoryStore(store.shared)) as watch:
        reaches(watch, "silent")
        store.create("attempt/0", b"")
        for name, data in written([("done", 0, "")], [[0]]).shared.objects.items():
            store.create(f"again/0/{name}", data)
        assert reaches(watch, "finished").step == 8


@pytest.mark.slow
@pytest.mark.timed
@needs_chromium
def test_a_browser_shows_a_lost_site_within_seconds(elastic, tmp_path):
    settings = ("strategy={name: local_sgd, period: 4}", "training.steps=100000", "training.batch_size=6", "checkpoint.every=0")
    (tmp_path / "run").mkdir()
    run = elastic(3, train, write_config(tmp_path), tmp_path / "run", *settings)
    run.wait_until(lambda: run.run_state.newest.step > 30)
    command = Launched([sys.executable, "-m", "disttrain", "status", "env:LINE", "--web"], {"LINE": run.line.text()})
    try:
        url = re.search(r"http://127\.0\.0\.1:\d+/\w+/", command.process.stdout.readline())[0]
        with chromium() as browser:

            def shows(*states, within):
                wait_until(lambda: browser.texts("#sites .pill") == list(states), within, pause=0.1)

            browser.open(url)
            shows("trains", "trains", "trains", within=30)
            wait_until(lambda: len(browser.texts("svg")) == 4, pause=0.1)
            assert browser.texts("h1") == ["The run is training"]
            run.signal(2, signal.SIGSTOP)
            run.wait_until(lambda: 2 in run.run_state.newest.lost)  # a validation may wait for it before the round does
            shows("trains", "trains", "lost: it fell silent", within=4)
            run.signal(1, signal.SIGKILL)
            run.run_state.post("gone", 1, MARKUP)
            shows("trains", f"gone: {MARKUP}", "lost: it fell silent", within=4)
            assert not browser.texts("img")
            browser.evaluate("document.querySelector('[data-site]').click()")
            assert browser.evaluate("getComputedStyle(document.getElementById('loss-site-1')).opacity") == "0.25"
            browser.photograph(tmp_path / "page.png")
            assert all(
                name.startswith(url) for name in browser.evaluate("performance.getEntriesByType('resource').map(e => e.name)")
            )
            assert browser.complaints() == []
            command.press_ctrl_c()
            assert command.end(20) == (0, "", "")
            wait_until(lambda: not browser.evaluate("document.getElementById('stale').hidden"), 10, pause=0.1)
    finally:
        command.kill()
