"""Checks for tests whose workers fail on purpose."""

import subprocess
import time

import pytest

from tests.kit import WorkerFailed


def living():
    """Process ids by the session they belong to, zombies left out."""
    listing = subprocess.run(["ps", "-A", "-o", "pid=,sess=,stat="], capture_output=True, text=True, check=True).stdout
    found = {}
    for pid, session, state in map(str.split, listing.splitlines()):
        if not state.startswith("Z"):
            found.setdefault(int(session), []).append(int(pid))
    return found


def left_of(leaders):
    """Who still lives in the sessions of these workers, after the moment that a killed process takes to go."""
    deadline = time.monotonic() + 2
    while (left := [pid for leader in leaders for pid in living().get(leader, [])]) and time.monotonic() < deadline:
        time.sleep(0.02)
    return left


@pytest.fixture(autouse=True)
def nothing_left(server, monkeypatch):
    """After every test, nobody is left in the sessions that its workers led."""
    started = []

    def process(*arguments, **options):
        started.append(type(server).Process(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(server, "Process", process)
    yield
    assert left_of([worker.pid for worker in started]) == []


def failure(workers, *arguments, **options):
    """The message of a group that fails, and how long it took."""
    start = time.monotonic()
    with pytest.raises(WorkerFailed) as caught:
        workers(*arguments, **options)
    return str(caught.value), time.monotonic() - start
