"""Ends a trial in one process of a program, without running any more of the program's code.

The process leaves a file for the ``disttrain profile`` on its host, which kills the whole command: a script around the program
must not go on either.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from disttrain.core.disk import write_atomically
from disttrain.worlds.process.shutdown import DONE, leave

FINISHED = "finished"
NO_EXCHANGE = "no exchange"
"""The reasons for which a trial ends. With the second, an optimizer steps on, and no model exchanges gradients."""
SECONDS_TO_BE_KILLED = 10.0
"""After this time a process ends by itself, because it runs unguarded on a host without ``disttrain profile``."""


def end_trial(file: Path, reason: str) -> NoReturn:
    with suppress(FileNotFoundError):
        write_atomically(file, reason)
    time.sleep(SECONDS_TO_BE_KILLED)
    leave(DONE)
