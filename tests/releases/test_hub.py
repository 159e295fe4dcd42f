"""Today's hub takes over a release's folder, and answers its requests. Its workers are refused by name where they must be."""

import hashlib
import http.client
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress

import pytest

from disttrain import __version__
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.store.hub_requests import START_HEADER
from disttrain.hub.store.joining import JoinLine, OwnHub, new_line, open_store
from disttrain.recording.status.text import status
from tests.history import ROOT, HistoryError, extract, git
from tests.releases.archives import folder_of, having
from tests.releases.record_hub import SITE, digests

pytestmark = pytest.mark.parametrize("release", having("hub"))

FIRST_RELEASE = "93ea49e"
SECONDS = 200


def recorded(release):
    return json.loads((folder_of(release) / "hub/hub.json").read_text())


@pytest.fixture
def hub(release, tmp_path):
    """Today's hub, in a copy of the release's folder."""
    with OwnHub("127.0.0.1", shutil.copytree(folder_of(release) / "hub/folder", tmp_path / "hub")) as hub:
        yield hub


def port_of(release):
    return int((folder_of(release) / "hub/folder/port").read_text())


def at(hub, release, text):
    """Returns a recorded address or line with the hub's port, which is another one only if the old one is in use."""
    return text.replace(f":{port_of(release)},", f":{hub.port},")


def test_the_folder_gives_the_same_address(release, hub):
    assert hub.address == at(hub, release, recorded(release)["address"])
    if hub.port != port_of(release):
        with pytest.raises(OSError, match="in use"):
            socket.create_server(("127.0.0.1", port_of(release))).close()


def test_the_line_opens_every_object_and_the_run_is_understood(release, hub):
    text = at(hub, release, recorded(release)["line"])
    line = JoinLine.parse(text)
    assert line.text() == text
    assert len(recorded(release)["objects"]) > 3
    assert digests(line) == recorded(release)["objects"]
    assert status(open_store(line)).startswith("The run has finished.\nStep ")


def ask(hub, request):
    """Sends a recorded request without today's client. Returns the answer as it is recorded."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the address pins the certificate
    with closing(http.client.HTTPSConnection("127.0.0.1", hub.port, timeout=30, context=context)) as connection:
        connection.connect()
        assert hashlib.sha256(connection.sock.getpeercert(binary_form=True)).digest() == hub.place.pin
        body = None if request["body"] is None else bytes.fromhex(request["body"])
        connection.request(request["method"], request["path"], body, request["headers"])
        answer = connection.getresponse()
        headers = {name: answer.getheader(name) for name in request["answer"][1]}
        return [answer.status, headers, None if answer.status >= 400 else answer.read().hex()]


def test_every_request_gets_the_answer_that_it_got_or_all_are_refused(release, hub):
    requests = [json.loads(line) for line in (folder_of(release) / "hub/requests.jsonl").read_text().splitlines()]
    assert {each["method"] for each in requests} == {"POST", "PUT", "GET", "DELETE"}
    assert {each["answer"][0] for each in requests} == {200, 201, 204, 401, 404, 412}
    if START_HEADER in requests[0]["headers"]:
        assert [ask(hub, each) for each in requests] == [each["answer"] for each in requests]
    else:
        assert {ask(hub, each)[0] for each in requests} == {400, 401}


# --- the release's own code ----------------------------------------------------------------------------------------------------


@pytest.fixture
def old_code(release, tmp_path):
    """A folder with the release's package, from the history."""
    try:
        git("cat-file", "-e", FIRST_RELEASE)
    except HistoryError:
        pytest.skip("this needs git and the whole history: in a shallow clone, run `git fetch --unshallow`")
    return extract(release, tmp_path / "code")


def run_together(folder, *commands):
    """Runs ``python ARGUMENTS`` for each pair of a code's folder and arguments. Fails as soon as one of them does."""
    with ExitStack() as stack:
        output = stack.enter_context((folder / "output.txt").open("a"))
        processes = []
        for code, arguments in commands:
            variables = os.environ | {"PYTHONPATH": str(code), "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
            how = {"cwd": folder, "env": variables, "stdout": output, "stderr": output, "start_new_session": True}
            processes.append(subprocess.Popen([sys.executable, *arguments], **how))
            stack.callback(kill, processes[-1])
        deadline = time.monotonic() + SECONDS
        while None in (codes := [each.poll() for each in processes]) and not any(codes) and time.monotonic() < deadline:
            time.sleep(0.1)
    said = (folder / "output.txt").read_text()
    assert codes == [0] * len(commands), said
    return said


def kill(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def version_in(code, folder):
    """Returns the version of the code that a command with this folder on its path gets."""
    said = run_together(folder, (code, ["-c", "import disttrain; print(disttrain.__file__, disttrain.__version__)"]))
    file, version = said.split()
    assert file == str(code / "disttrain/__init__.py")
    return version


def contributors(line):
    """Returns the workers of each round of a run."""
    with closing(RunState.open(open_store(line), only_reads=True)) as state:
        return [set(state.record(number).contributors) for number in range(1, state.newest.number + 1)]


def test_its_worker_cannot_share_a_run_with_todays_and_is_told_the_cure(release, hub, old_code, tmp_path):
    assert version_in(old_code, tmp_path) != __version__, "raise disttrain.__version__ when a release is recorded"
    line = new_line(hub.address)
    versions = folder_of(release) / "versions.json"
    if versions.exists() and json.loads(versions.read_text())["formats"]["protocol"] >= 8:  # the hub lets these sites in
        roles = ((ROOT, "first"), (old_code, "later"))
        with pytest.raises(AssertionError, match=r"[Ii]nstall the same version (of disttrain on all hosts|on every host)"):
            run_together(tmp_path, *((code, [str(SITE), "attach", line.text(), "200", role]) for code, role in roles))
        assert {0, 1} not in contributors(line)
    else:
        with pytest.raises(AssertionError, match=f"it has disttrain {__version__}, and this host a release before 0.3.0"):
            run_together(tmp_path, (old_code, [str(SITE), "attach", line.text(), "16", "alone"]))
