"""The HTTP server of ``disttrain status --web``. It listens on the loopback interface only.

All users of a host reach that, so every path begins with a random token, which only the printed address has.
"""

import json
import re
import secrets
import socketserver
import sys
from contextlib import closing, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any

from disttrain.core.errors import UserError
from disttrain.core.log import write_line
from disttrain.hub.store.base import Store
from disttrain.recording.report.page import HERE
from disttrain.recording.status import page
from disttrain.recording.status.watch import Watch

OWN_HOST = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:[0-9]+)?", re.IGNORECASE)
"""The accepted ``Host`` headers, against DNS rebinding. A foreign page can point its own name at the loopback, but cannot send
one of these. Any port is allowed, because it may be a tunnel's."""
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'self'; connect-src 'self'; img-src data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


def serve_page(store: Store, title: str, port: int) -> None:
    """Prints the page's address, and serves it until Ctrl-C. ``title`` must hold no secret."""
    with closing(Watch(store)) as watch, PageServer(watch, title, port) as server, suppress(KeyboardInterrupt):
        watch.start()
        write_line(
            f"The run's page is at {server.url} until you press Ctrl-C. It opens only on this machine, and only by this address."
        )
        server.serve_forever()


class PageServer(socketserver.ThreadingTCPServer):
    """Binds its port in the constructor; port 0 takes any free one.

    Each request gets a thread of its own, which calls :meth:`content`. The ``Watch`` and the ``FigureCache`` do the locking.
    """

    allow_reuse_address = daemon_threads = True

    def __init__(self, watch: Watch, title: str, port: int = 0) -> None:
        self._watch, self._title = watch, title
        self._figures = page.FigureCache()
        try:
            super().__init__(("127.0.0.1", port), _Handler)
        except (OSError, OverflowError) as error:
            reason = getattr(error, "strerror", "a port is a number up to 65535")
            raise UserError(f"cannot listen on port {port}: {reason}; give another --port, or none for any free one") from None
        self.token = secrets.token_hex(16)
        self.url = f"http://127.0.0.1:{self.server_address[1]}/{self.token}/"

    def content(self, path: str) -> tuple[str, str] | None:
        """Returns the content type and the body for the ``path`` after the token; None if there is no such page."""
        match path:
            case "/":
                return "text/html", page.frame(self._title)
            case "/page.js":
                return "text/javascript", (HERE / "page.live.js").read_text(encoding="utf-8")
            case "/news":
                return "application/json", json.dumps(page.news(self._watch.view()))
            case "/figures":
                return "application/json", json.dumps(self._figures.of(self._watch.view()))
            case "/status.json":
                return "application/json", self._watch.view().model_dump_json(indent=2)
        return None

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), ConnectionError):  # a tab was closed
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    server: PageServer
    timeout = 30

    def do_GET(self) -> None:
        token, slash, path = self.path.partition("?")[0].removeprefix("/").partition("/")
        has_the_token = secrets.compare_digest(token.encode(), self.server.token.encode())
        if not has_the_token or not OWN_HOST.fullmatch(self.headers.get("Host", "")):
            self._answer(HTTPStatus.FORBIDDEN, "text/plain", "Open the whole address that `disttrain status --web` has printed\n")
        elif content := self.server.content(slash + path):
            self._answer(HTTPStatus.OK, *content)
        else:
            self._answer(HTTPStatus.NOT_FOUND, "text/plain", f"The page is at {self.server.url}\n")

    def _answer(self, status: HTTPStatus, kind: str, text: str) -> None:
        body = text.encode("utf-8", "replace")
        self.send_response(status)
        for name, value in (HEADERS | {"Content-Type": f"{kind}; charset=utf-8", "Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing, because an open page sends a request every second."""
