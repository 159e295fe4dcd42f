"""Tells a signal that was sent to this process alone from one that the command has got too.

A terminal signals the whole process group, and Slurm or systemd all processes of a job. No handler can see that. So an idle
process stands beside the command, and is asked whether it has got the same signal. This file is also that process's program,
and so imports only the standard library.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Self

SECONDS_FOR_ALL = 0.05
"""A scheduler signals the processes one after another."""


class Witness:
    """The idle process, for the signals ``numbers``. It ends with the context, or with this process."""

    def __init__(self, numbers: Sequence[int]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            preexec_fn=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, numbers),
        )

    def has_got(self, number: int) -> bool:
        """Returns whether the witness has got the signal since it was last asked about it."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        try:
            self._process.stdin.write(bytes([number]))
        except BrokenPipeError:  # somebody has killed it
            return False
        return self._process.stdout.read(1) == b"y"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()


def _answer() -> None:
    while asked := os.read(0, 1):
        time.sleep(SECONDS_FOR_ALL)
        has_got = asked[0] in signal.sigpending()
        if has_got:
            signal.sigwait(asked)
        os.write(1, b"y" if has_got else b"n")


if __name__ == "__main__":
    _answer()
