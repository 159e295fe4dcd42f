"""What checkpoints and hubs need from a disk."""

import os
from pathlib import Path


def sync_folder(path: Path) -> None:
    """Makes new and renamed entries of a folder survive a power cut."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
