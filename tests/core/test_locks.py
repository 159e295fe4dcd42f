"""A lock belongs to its process: any thread may release it, and a forked child neither keeps it nor frees it."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from disttrain.core.locks import file_lock

FORKS = """
import os, sys
from pathlib import Path
from disttrain.core.locks import file_lock

lock = file_lock(Path("lock"))
lock.acquire()
if not os.fork():
    lock.release()
    os._exit(0)
os.wait()
try:
    file_lock(Path("lock"), 0).acquire()
    print("free", flush=True)
except TimeoutError:
    print("held", flush=True)
if not os.fork():
    print("forked", flush=True)
    sys.stdin.read()
os._exit(0)
"""


def test_a_lock_excludes_others_until_any_thread_releases_it(tmp_path):
    lock = file_lock(tmp_path / "lock")
    lock.acquire()
    with pytest.raises(TimeoutError):
        file_lock(tmp_path / "lock", 0).acquire()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.release).result()
    with file_lock(tmp_path / "lock", 0) as other:
        assert other.is_locked
    assert (tmp_path / "lock").exists()  # it marks a hub's folder, and a site's name


def test_a_forked_child_neither_frees_a_lock_nor_keeps_it_after_its_parents_death(tmp_path):
    with subprocess.Popen([sys.executable, "-c", FORKS], cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert [parent.stdout.readline() for _ in range(2)] == [b"held\n", b"forked\n"]
        parent.wait()
        with file_lock(tmp_path / "lock", 0) as lock:
            assert lock.is_locked
