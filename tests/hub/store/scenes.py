"""A hub with one run, to which a test sends its own requests."""

import http.client
import socket
import ssl
from contextlib import ExitStack, closing

import pytest

from disttrain.hub.server.handlers import Limits
from disttrain.hub.store.hub_requests import ANY_START, ROOT, START_HEADER
from disttrain.hub.store.joining import OwnHub, new_line, open_store

CONFIG = b"model: {name: a_private_model}\n" * 10
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname = False
UNVERIFIED.verify_mode = ssl.CERT_NONE


class Scene:
    """A hub with one run, which has the object ``run``."""

    def __init__(self, stack, folder, limits):
        self.folder = folder
        self.hub = stack.enter_context(OwnHub("127.0.0.1", folder, limits))
        self.line = new_line(self.hub.address)
        self.store = stack.enter_context(open_store(self.line))
        self.objects = folder / "runs" / self.line.secret.run
        self.store.create("run", CONFIG)
        self._stack = stack

    def connect(self):
        return self._stack.enter_context(UNVERIFIED.wrap_socket(socket.create_connection(("127.0.0.1", self.hub.port), 10)))

    def send(self, method, path, headers="", body=b"", token=None):
        """Sends a request as it is written, without the client's checks, and returns the connection."""
        authorization = f"Authorization: Bearer {self.line.secret.token if token is None else token}"
        headers = f"{START_HEADER}: {ANY_START}\r\n{headers}"
        head = f"{method} {ROOT}{self.line.secret.run}/{path} HTTP/1.1\r\nHost: hub\r\n{authorization}\r\n{headers}\r\n"
        connection = self.connect()
        connection.sendall(head.encode() + body)
        return connection

    def ask(self, *request, **options):
        with self.send(*request, **options) as connection, closing(http.client.HTTPResponse(connection)) as response:
            response.begin()
            return response.status, response.read().decode(errors="replace")

    def files(self):
        return {path: path.read_bytes() for path in self.folder.parent.rglob("*") if path.is_file()}


@pytest.fixture
def scene_with(tmp_path):
    with ExitStack() as stack:

        def start(**limits):
            return Scene(stack, tmp_path / "hub", Limits(**limits))

        yield start


@pytest.fixture
def scene(scene_with):
    scene = scene_with()
    yield scene
    assert scene.store.get("run") == CONFIG
    assert scene.store.create("afterwards", b"x")
