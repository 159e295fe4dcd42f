"""The places in which tests keep runs: each is a folder of the test's, or a server that it starts on the loopback."""

import os
import shutil
import socket
import subprocess
import time
import urllib.request
from contextlib import contextmanager

import pytest

KEYS = {"AWS_ACCESS_KEY_ID": "test-access-key", "AWS_SECRET_ACCESS_KEY": "test-secret-key"}


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def use_keys(monkeypatch, **keys):
    """Replaces whatever this machine knows about AWS by the test's own keys."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in (KEYS | keys).items():
        monkeypatch.setenv(name, value)


@contextmanager
def minio(folder):
    """Runs MinIO, and yields a bucket's address for ``new_line``. Its keys are ``KEYS``."""
    program = shutil.which("minio")
    if program is None:
        pytest.skip("needs the program minio on PATH, which conda-forge has as minio-server")
    (folder / "data" / "runs").mkdir(parents=True)
    host = f"127.0.0.1:{free_port()}"
    environment = {
        "HOME": str(folder),
        "MINIO_ROOT_USER": KEYS["AWS_ACCESS_KEY_ID"],
        "MINIO_ROOT_PASSWORD": KEYS["AWS_SECRET_ACCESS_KEY"],
        "MINIO_UPDATE": "off",
        "MINIO_CALLHOME_ENABLE": "off",
        "MINIO_BROWSER": "off",
    }
    command = [program, "server", "--quiet", "--address", host, str(folder / "data")]
    with (folder / "log").open("w") as log, subprocess.Popen(command, env=environment, stdout=log, stderr=log) as server:
        try:
            _await_health(f"http://{host}/minio/health/cluster", server, folder / "log")
            yield f"s3://runs/of/tests,endpoint=http://{host}"
        finally:
            server.kill()


def _await_health(url, server, log):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(240):
        assert server.poll() is None, log.read_text()
        try:
            direct.open(url, timeout=5).close()
            return
        except OSError:
            time.sleep(0.5)
    pytest.fail(f"MinIO did not start: {log.read_text()}")
