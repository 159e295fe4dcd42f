"""Compiled kernels are kept for later starts, and a host loads only what this user has compiled for a host like it."""

import errno
import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from disttrain.compression import native
from disttrain.core import user_cache

pytestmark = pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler")
COMPILER = """#!/bin/sh
case "$*" in *" -o "*) echo >> compiled;; esac
exec cc -DPROCESSOR="${PROCESSOR:-1}" "$@"
"""
"""Notes each library that it makes. A variable stands for the instructions that -march=native finds."""


@pytest.fixture(autouse=True)
def host(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    monkeypatch.setattr(native, "COMPILER", ("./compiler", *native.COMPILER[1:]))
    Path("compiler").write_text(COMPILER)
    Path("compiler").chmod(0o755)
    Path("compiled").touch()
    Path("kernel.c").write_text("int answer(void) { return 40 + PROCESSOR; }")


def start(level="-O1"):
    """Returns the kernel's result, and how often any start has compiled so far."""
    answer = native.compiled_library(Path("kernel.c"), level, "slower").answer()
    return answer, len(Path("compiled").read_text())


def entries():
    return sorted(Path("cache/disttrain/kernels").iterdir())


def test_only_the_first_start_compiles_until_the_source_or_the_options_change():
    assert [start(), start()] == [(41, 1), (41, 1)]
    assert start("-O2") == (41, 2)
    Path("kernel.c").write_text("int answer(void) { return 7; }")
    assert start() == (7, 3)


def test_unlike_hosts_each_keep_their_own_on_one_disk(monkeypatch):
    results = []
    for processor, features in [(1, "sse2"), (2, "sse2"), (1, "sse2 avx2")] * 2:
        monkeypatch.setenv("PROCESSOR", str(processor))
        Path("cpuinfo").write_text(f"cpu MHz : {len(results)}\nflags : {features}\n")
        monkeypatch.setattr(native, "PROCESSORS", Path("cpuinfo"))
        results.append(start())
    assert results == [(41, 1), (42, 2), (41, 3), (41, 3), (42, 3), (41, 3)]


def test_an_entry_under_another_hosts_name_is_not_loaded(monkeypatch):
    start()
    (ours,) = entries()
    monkeypatch.setenv("PROCESSOR", "2")
    start()
    (theirs,) = set(entries()) - {ours}
    ours.replace(theirs)
    assert start() == (42, 3)


def test_concurrent_starts_all_get_the_kernel_and_leave_one_entry():
    with ThreadPoolExecutor(6) as threads:
        results = list(threads.map(start, ["-O1"] * 6))
    assert ({answer for answer, _ in results}, len(entries())) == ({41}, 1)
    assert start()[1] == max(count for _, count in results)


def with_a_flipped_bit(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def as_a_pipe(path):
    path.unlink()
    os.mkfifo(path)


def of_another_user(path):
    if os.geteuid():
        pytest.skip("only root can give a file away")
    os.chown(path, 54321, -1)


SPOILERS = {
    "empty": lambda path: path.write_bytes(b""),
    "cut short": lambda path: path.write_bytes(path.read_bytes()[:4096]),
    "flipped bit": with_a_flipped_bit,
    "pipe": as_a_pipe,
    "writable by others": lambda path: path.chmod(0o666),
    "of another user": of_another_user,
}


@pytest.mark.parametrize("spoil", SPOILERS.values(), ids=SPOILERS)
def test_an_entry_that_is_damaged_or_not_only_ours_is_replaced(spoil):
    start()
    spoil(*entries())
    assert [start(), start()] == [(41, 2), (41, 2)]


def test_a_loaded_kernel_outlives_its_entry():
    start()
    library = native.compiled_library(Path("kernel.c"), "-O1", "slower")
    SPOILERS["empty"](*entries())
    assert library.answer() == 41


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EROFS])
def test_a_full_or_read_only_home_costs_only_time_and_says_so(monkeypatch, caplog, number):
    def fail(descriptor):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fail)
    assert ([start(), start()], entries()) == ([(41, 1), (41, 2)], [])
    assert f"({os.strerror(number)}), so every start compiles them: set XDG_CACHE_HOME" in caplog.text


def test_without_a_home_nothing_is_written_into_the_project(monkeypatch, caplog):
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setattr(user_cache.os.path, "expanduser", lambda path: path)  # as for a user whom the system does not list
    assert (start(), Path("~").exists()) == ((41, 1), False)
    assert "this user has no home folder" in caplog.text
