"""Finds and kills all processes of a command, also those that have left their parents."""

import ctypes
import os
import signal
import stat
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import psutil

SECONDS_TO_DIE = 0.05


@contextmanager
def killing_what_is_started() -> Iterator[None]:
    """Context at whose end all new descendants are killed. They get no chance to save."""
    earlier = set(psutil.Process().children(recursive=True))
    _adopt_orphans(True)
    try:
        yield
    finally:
        while living := [each for each in psutil.Process().children(recursive=True) if each not in earlier and _is_alive(each)]:
            _kill_together(living)
        _adopt_orphans(False)


def is_open_only_in_the_command(file: os.stat_result) -> bool:
    """Returns whether a descendant has a file open, and nobody else. Other users' processes count if they may write it."""
    holders = set()
    for process in psutil.pids():
        with suppress(OSError):
            for entry in os.scandir(f"/proc/{process}/fd"):
                with suppress(OSError):
                    if os.path.samestat(entry.stat(), file):
                        holders.add(process)
    holders.discard(os.getpid())
    sees_all_writers = os.geteuid() == 0 or not file.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return sees_all_writers and bool(holders) and holders <= {each.pid for each in psutil.Process().children(recursive=True)}


def processor_seconds() -> float:
    """Returns the time for which the living descendants, and those that they have waited for, have computed."""
    seconds = 0.0
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            seconds += sum(process.cpu_times()[:4])
    return seconds


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        process.send_signal(0)  # fails for another user's process, which cannot be killed either
        return bool(process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)  # its other threads may still write
    return False


def _kill_together(processes: Sequence[psutil.Process]) -> None:
    """Stops all first, so that none reacts to the death of another."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for each in processes:
            with suppress(psutil.Error):
                each.send_signal(number)
    time.sleep(SECONDS_TO_DIE)


def _adopt_orphans(adopts: bool) -> None:
    """Makes processes whose parent has died the children of this one, so that they are found. Linux only."""
    if sys.platform == "linux":
        set_child_subreaper = 36  # PR_SET_CHILD_SUBREAPER of prctl(2)
        ctypes.CDLL(None).prctl(set_child_subreaper, int(adopts), 0, 0, 0)
