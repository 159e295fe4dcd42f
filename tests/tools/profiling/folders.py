"""What the tests of ``disttrain profile`` compare before and after a trial."""

import os
from pathlib import Path

from tests.tools.plain_programs import DISTTRAIN

PROFILE = [*DISTTRAIN, "profile"]


def state_of(folder):
    """Returns for each path below ``folder`` its contents, its permissions, and the time of its last change."""
    state = {}
    for parent, folders, files in os.walk(folder):
        for path in (Path(parent, name) for name in (*folders, *files)):
            contents = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else None
            state[str(path.relative_to(folder))] = (contents, path.lstat().st_mode, path.lstat().st_mtime_ns)
    return state
