"""Packs what a release has stored into one archive, and unpacks it for the tests, once in a session.

An archive has the name of the release's commit. ``tar -tf`` lists its files.
"""

import fcntl
import io
import json
import os
import shutil
import tarfile
import tempfile
from pathlib import Path

import pytest
from packaging.version import Version

HERE = Path(__file__).resolve().parent
SUFFIX = ".tar.xz"
RELEASES = sorted(path.name.removesuffix(SUFFIX) for path in HERE.glob(f"*{SUFFIX}"))
UNPACKED = "DISTTRAIN_TEST_RELEASES"
"""The variable that names the session's folder of unpacked releases. xdist's workers and the tests' own processes inherit it."""


def archive_of(release):
    return HERE / f"{release}{SUFFIX}"


def packed(folder):
    """Returns an archive of a folder's files. It has only their names and contents, so equal files give equal bytes."""
    names = sorted(file.relative_to(folder).as_posix() for file in folder.rglob("*") if file.is_file())
    result = io.BytesIO()
    with tarfile.open(fileobj=result, mode="w:xz", format=tarfile.PAX_FORMAT) as archive:
        for name in names:
            content = (folder / name).read_bytes()
            member = tarfile.TarInfo(name)  # without an owner or a time
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return result.getvalue()


def unpack(file, folder):
    """Writes an archive's files as new ones, as a checkout would. With the archive's time, a hub's runs would be decades old."""
    with tarfile.open(file) as archive:
        for member in archive:
            target = folder / member.name
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(archive.extractfile(member).read())


def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        folder = tempfile.mkdtemp(prefix="disttrain-releases-")
        os.environ[UNPACKED] = folder
        config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))


def folder_of(release):
    """Returns the folder with a release's files. All tests of a session share it, so a test copies what it changes."""
    folder = Path(os.environ[UNPACKED], release)
    with open(folder.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            unfinished = folder.with_suffix(".unfinished")
            unpack(archive_of(release), unfinished)
            unfinished.rename(folder)
    return folder


def having(path):
    """Returns the releases that have stored this file or folder."""
    return [release for release in RELEASES if (folder_of(release) / path).exists()]


def slow_between_the_ends(releases):
    """The parameters of a costly test. The oldest release passes through every migration, and the newest has the most users."""
    between = sorted(releases, key=version_of)[1:-1]
    return [pytest.param(each, marks=[pytest.mark.slow] * (each in between)) for each in releases]


def version_of(release):
    """Returns a release's version number; those before 0.2.0 have recorded none."""
    file = folder_of(release) / "versions.json"
    return Version(json.loads(file.read_text())["release"] if file.exists() else "0")


def newest():
    return max(RELEASES, key=version_of)
