"""Locks on files, against other processes and threads."""

from pathlib import Path

from filelock import BaseFileLock, FileLock

from disttrain.core.library_versions import refuse_an_older


def file_lock(path: Path, timeout_seconds: float = -1) -> BaseFileLock:
    """Returns a lock that any thread may release. By default, acquiring it waits for ever, and else raises ``TimeoutError``.

    It is always the kernel's lock, which a killed process loses. A forked child does not keep it. Acquiring creates its folder.
    """
    refuse_an_older("filelock")
    return FileLock(path, timeout_seconds, thread_local=False, fallback_to_soft=False, poll_interval=0.01)
