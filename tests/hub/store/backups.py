"""Backs up a hub's folder, and puts it back, as an operator would."""

import shutil
from contextlib import nullcontext, suppress

from disttrain.hub.store.joining import OwnHub

IDENTITY = ("secret", "certificate.pem", "port", "hub.lock")


def back_up(hub, folder, to, is_atomic=True):
    """An atomic backup is a file system's snapshot. Otherwise the hub writes and deletes while its files are copied."""
    with hub.disk._changed if is_atomic else nullcontext(), suppress(shutil.Error):
        shutil.copytree(folder, to, ignore=shutil.ignore_patterns("incoming"))
    return to


def only_its_identity(folder, to):
    """Returns a backup with which a hub has its address, and no run."""
    to.mkdir()
    for name in IDENTITY:
        shutil.copy(folder / name, to)
    return to


def put_back(hub, folder, backup):
    """Returns the hub that takes this one's place. Without a backup, it has another address."""
    hub.close()
    shutil.rmtree(folder)
    if backup is not None:
        shutil.copytree(backup, folder)
    return OwnHub("127.0.0.1", folder)
