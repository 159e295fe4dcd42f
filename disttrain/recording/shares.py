"""Writes and reads a run's ``shares.json``: how many samples and steps each worker trained on.

A later run can divide its work in the same way, through ``training.shares``.
"""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from disttrain.recording.run_folder import RunFolder, read_object, write_atomically

Changes = Sequence[tuple[int, Sequence[int]]]
"""The changes of a setting during a run: when each took effect, and each worker's new value."""


def write_shares(folder: RunFolder, shares: Changes, pace: Changes) -> None:
    """Writes the file, with values for ``training.shares`` and ``training.pace``. A run of equal workers has no such file."""
    with suppress(OSError):  # the recorder warns of a full disk
        if shares or pace:
            write_atomically(folder.shares, json.dumps({"shares": shares or "equal", "pace": pace or "equal"}) + "\n")
        else:
            folder.shares.unlink(missing_ok=True)


def read_shares(path: Path) -> dict[str, Any]:
    """Returns ``shares`` and ``pace`` from a run's folder or its ``shares.json``. Raises ValueError for any other path."""
    if not os.path.exists(path):  # unlike Path.exists, this never raises, whatever the text
        raise ValueError(f"{str(path)[:200]!r} does not exist")
    folder = RunFolder(path)
    if path.is_dir() and not folder.shares.exists():
        if not folder.config.exists():
            raise ValueError(f"{path} holds no run")
        return {"shares": "equal", "pace": "equal"}
    file = folder.shares if path.is_dir() else path
    recorded = read_object(file)
    if not recorded.keys() >= {"shares", "pace"}:
        raise ValueError(f"{file} is no record of shares")
    return recorded
