"""Chromium without a screen, steered through ChromeDriver. Debian has them as the packages chromium and chromium-driver."""

import base64
import json
import os
import re
import shutil
import subprocess
from contextlib import contextmanager
from http.client import HTTPConnection

import pytest

needs_chromium = pytest.mark.skipif(
    not (shutil.which("chromium") and shutil.which("chromedriver")), reason="needs chromium and chromedriver on the PATH"
)
FLAGS = [
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-dev-shm-usage", "--hide-scrollbars"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-proxy-server"),
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    *["--no-sandbox"] * (os.geteuid() == 0),  # root cannot have one
]


class Browser:
    def __init__(self, port):
        self._port, self._path = port, "/session"
        options = {"binary": shutil.which("chromium"), "args": FLAGS}
        wishes = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "WARNING"}}
        self._path += "/" + self.ask("", capabilities={"alwaysMatch": wishes})["sessionId"]

    def ask(self, path, method="POST", **body):
        connection = HTTPConnection("127.0.0.1", self._port, timeout=60)
        try:
            connection.request(method, self._path + path, json.dumps(body) if method == "POST" else None)
            answer = connection.getresponse()
            value = json.load(answer)["value"]
        finally:
            connection.close()
        assert answer.status == 200, value
        return value

    def open(self, url):
        self.ask("/url", url=url)

    def evaluate(self, expression, *arguments):
        return self.ask("/execute/sync", script=f"return {expression}", args=arguments)

    def texts(self, selector):
        """Returns the text of every element that matches."""
        return self.evaluate("[...document.querySelectorAll(arguments[0])].map(each => each.textContent.trim())", selector)

    def complaints(self):
        """Returns the console's warnings and errors, such as a script's or that of a blocked request."""
        return [each["message"] for each in self.ask("/se/log", type="browser")]

    def photograph(self, path, width=1280):
        """Saves a picture of the whole page."""
        for height in (lambda: 400, lambda: self.evaluate("document.documentElement.scrollHeight")):
            size = {"width": width, "height": height(), "deviceScaleFactor": 1, "mobile": False}
            self.ask("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=size)
        path.write_bytes(base64.b64decode(self.ask("/screenshot", "GET")))


@contextmanager
def chromium():
    with subprocess.Popen(["chromedriver", "--port=0"], stdout=subprocess.PIPE, text=True) as driver:
        try:
            port = next(int(found[1]) for line in driver.stdout if (found := re.search(r"successfully on port (\d+)", line)))
            browser = Browser(port)
            try:
                yield browser
            finally:
                browser.ask("", "DELETE")
        finally:
            driver.terminate()
