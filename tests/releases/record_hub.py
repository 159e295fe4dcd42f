"""Records a release's hub: its folder with a finished run, the address and the line, and a request of every kind.

The secrets and the certificate's key are made for this record, and open nothing else.
"""

import hashlib
import json
import shutil
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest import mock
from urllib.parse import urlsplit

from disttrain.hub.store.base import Refused
from disttrain.hub.store.hub_requests import ANY_START, START_HEADER
from disttrain.hub.store.joining import JoinLine, OwnHub, new_line, open_store
from disttrain.hub.store.secret import Secret
from disttrain.hub.store.transport import Transport
from tests.releases.processes import succeed

LISTEN = "127.0.0.1:24242"
"""The port is below those that systems hand out by themselves, so a test usually finds it free."""
SITE = Path(__file__).with_name("programs") / "joining_site.py"


def digests(line):
    """Returns the SHA-256 of each object of a run, after its seal is opened."""
    with open_store(line) as store:
        return {name: hashlib.sha256(store.get(name)).hexdigest()[:16] for name in store.list("")}


@contextmanager
def noting_requests():
    noted, request = [], Transport.request

    def note(transport, method, url, headers, body=None, **limits):
        answer = request(transport, method, url, headers, body, **limits)
        path = urlsplit(url)._replace(scheme="", netloc="").geturl()
        own_headers = {name: value for name, value in answer.headers.items() if name.startswith("Disttrain")}
        own_headers.pop(START_HEADER, None)  # every start of a hub has another
        headers = headers | ({START_HEADER: ANY_START} if START_HEADER in headers else {})
        asked = {"method": method, "path": path, "headers": dict(headers), "body": None if body is None else body.hex()}
        text = None if answer.status >= 400 else answer.body.hex()  # the words of a refusal may change
        noted.append(asked | {"answer": [answer.status, own_headers, text]})
        return answer

    with mock.patch.object(Transport, "request", note):
        yield noted


def make_every_request(address):
    line = new_line(address)
    with open_store(line) as store:
        for name in ("a/0", "a/1", "b", "b"):
            store.create(name, name.encode())
        store.get("a/1", wait=1.0)
        store.get("c", wait=0.01)
        store.list("a/")
        store.delete("a/")
        store.get("a/1")
        store.list("")
        store.delete("")
    with open_store(JoinLine(Secret.new(), line.place)) as stranger, suppress(Refused):
        stranger.get("b")


def record_hub(server, folder, before):
    with OwnHub(LISTEN, folder / "folder") as hub, tempfile.TemporaryDirectory() as scratch:
        line = new_line(hub.address)
        succeed(server, scratch, [str(SITE), "Run", line.text(), "8", "alone"], before=before)
        facts = {"address": hub.address, "line": line.text(), "objects": digests(line)}
        with noting_requests() as requests:
            make_every_request(hub.address)
    shutil.rmtree(folder / "folder/reserve")  # random bytes, which a hub makes again
    (folder / "hub.json").write_text(json.dumps(facts, indent=1) + "\n")
    (folder / "requests.jsonl").write_text("".join(json.dumps(each) + "\n" for each in requests))
