"""The code of earlier commits, from this clone's history. Tags are not used, because they do not reach every clone."""

import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[1]


class HistoryError(Exception):
    """git is missing, or does not have what was asked for."""


def git(*arguments):
    try:
        done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True)
    except FileNotFoundError:
        raise HistoryError("git is not installed: install it") from None
    if done.returncode:
        raise HistoryError(done.stderr.decode().strip())
    return done.stdout


def extract(commit, folder):
    """Writes the files of a commit into a new folder, and returns that."""
    try:
        archive = git("archive", "--end-of-options", commit)
    except HistoryError as error:
        fix = "Check its name, and in a shallow clone run `git fetch --unshallow`"
        raise HistoryError(f"cannot read the commit {commit} ({error}). {fix}") from None
    folder.mkdir()
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    return folder
