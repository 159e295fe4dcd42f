"""A run's ``shares.json``: who trained on how many samples, and in how many steps. ``training.shares`` can repeat it."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from disttrain.recording.run_folder import RunFolder, read_object, write_atomically

Changes = Sequence[tuple[int, Sequence[int]]]


def write_shares(folder: RunFolder, shares: Changes, pace: Changes) -> None:
    """Writes the file, whose entries are values of the settings with their names. A run of equal workers has none."""
    with suppress(OSError):  # a full disk is reported by the records
        if shares or pace:
            write_atomically(folder.shares, json.dumps({"shares": shares or "equal", "pace": pace or "equal"}) + "\n")
        else:
            folder.shares.unlink(missing_ok=True)


def read_shares(path: Path) -> dict[str, Any]:
    """Returns ``shares`` and ``pace`` of a run's folder, or of its file. Raises ValueError if it is neither."""
    if not os.path.exists(path):  # unlike Path's, this takes any text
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
