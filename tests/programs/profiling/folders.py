"""What the tests of ``disttrain profile`` compare before and after a trial."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from tests.programs.plain_programs import DISTTRAIN

PROFILE = [*DISTTRAIN, "profile"]


def state_of(folder):
    """Returns for each path below ``folder`` its contents, its permissions, and the times of a file's last changes."""
    state = {}
    for parent, folders, files in os.walk(folder):
        for path in (Path(parent, name) for name in (*folders, *files)):
            contents = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else None
            status = path.lstat()
            times = None if contents is None else (status.st_mtime_ns, status.st_ctime_ns)  # the second shows any undoing
            state[str(path.relative_to(folder))] = (contents, status.st_mode, times)
    return state


def kill_the_whole_job(launched):
    """Kills ``disttrain profile``, its guard and its command at one moment, and returns what they have printed."""
    stopped = set()
    while running := set(launched.processes()) - stopped:
        stopped |= running
        _signal_all(running, signal.SIGSTOP)
    _signal_all(stopped, signal.SIGKILL)
    return launched.end(60)[2]


def _signal_all(processes, number):
    for each in processes:
        with suppress(ProcessLookupError):
            os.kill(each, number)
