"""Ends a trial in one process of a program, without running any more of the program's code.

The process leaves a file for the ``disttrain profile`` on its host, which kills the whole command: a script around the program
must not go on either.
"""

import atexit
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import torch.distributed as dist

from disttrain.core.disk import write_atomically
from disttrain.core.older_torch import with_its_own_connection
from disttrain.worlds.process.key_value_stores import Store, default_store
from disttrain.worlds.process.shutdown import DONE, leave

FINISHED = "finished"
NO_EXCHANGE = "no exchange"
SAVING = "saving"
"""The reasons for which a trial ends. With the second, an optimizer steps on, and no model exchanges gradients."""
SECONDS_TO_BE_KILLED = 10.0
"""After this time a process ends by itself, because it runs unguarded on a host without ``disttrain profile``."""
SECONDS_BETWEEN_LOOKS = 0.2
_KEY = "disttrain/trial/ended"


def end_trial(file: Path, reason: str) -> NoReturn:
    with suppress(FileNotFoundError):
        write_atomically(file, reason)
    time.sleep(SECONDS_TO_BE_KILLED)
    leave(DONE)


def end_together(file: Path) -> None:
    """Lets the trial end on all hosts when one is about to save, which often only rank 0 does. The others would wait for it.

    Call it once the default process group exists. One process for each ``disttrain profile`` then watches in a thread.
    """
    if dist.get_world_size() == 1:
        return
    with suppress(OSError, RuntimeError):  # another process watches, or the backend has no store
        file.with_name(f"rank-{dist.get_rank()}").touch()
        file.with_name("watcher").touch(exist_ok=False)
        has_left = threading.Event()
        arguments = (file, with_its_own_connection(default_store()), dist.get_world_size(), has_left)
        watcher = threading.Thread(target=_pass_the_end_on, args=arguments, daemon=True)
        watcher.start()
        atexit.register(watcher.join, SECONDS_TO_BE_KILLED)  # a thread inside torch would abort the exit
        atexit.register(has_left.set)


def _pass_the_end_on(file: Path, store: Store, world_size: int, has_left: threading.Event) -> None:
    with suppress(OSError, RuntimeError):  # the command is being ended
        while not file.exists():
            if store.check([_KEY]):
                write_atomically(file, SAVING)
            if has_left.wait(SECONDS_BETWEEN_LOOKS) or len(list(file.parent.glob("rank-*"))) == world_size:  # all are here
                return
        if file.read_text() == SAVING:
            store.set(_KEY, SAVING)
