"""Chooses and locks the folder of a comparison. One that was cut short is taken again, so that the same command continues it."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count, takewhile
from pathlib import Path

from disttrain.cli.comparing.output import SUMMARY
from disttrain.core.errors import UserError
from disttrain.core.locks import file_lock
from disttrain.recording.run_folder import new_output, read_object, refuse_used

OUTCOMES = "outcomes"
RUNS = Path("runs")


@contextmanager
def comparison_folder(output: Path | None, name: str) -> Iterator[Path]:
    """Yields ``output``, or else a folder below runs/. A user error removes a new folder in which nothing was trained."""
    if output is not None and not (output / OUTCOMES).is_dir():
        refuse_used(output)
    with ExitStack() as locks:
        folder = output or next((each for each in _unfinished(name) if _lock(each, locks)), None)
        is_new = folder is None or not folder.exists()
        if folder is None or output is not None:
            folder = new_output(folder, name, RUNS)
            if not _lock(folder, locks):
                raise UserError(f"another comparison is using {folder}: wait for it, or name another folder by --output")
        try:
            (folder / OUTCOMES).mkdir(exist_ok=True)
        except OSError as error:
            raise UserError(f"{folder} cannot be written: {error.strerror}; name another folder by --output") from None
        try:
            yield folder
        except UserError:
            if is_new and not any((folder / OUTCOMES).glob("training-*")):
                shutil.rmtree(folder, ignore_errors=True)
            raise


def _unfinished(name: str) -> list[Path]:
    """Returns the folders of the comparisons of this name that have not finished, the newest first."""
    folders = takewhile(Path.exists, (RUNS / (name if number == 1 else f"{name}-{number}") for number in count(1)))
    return [each for each in folders if (each / OUTCOMES).is_dir() and not read_object(each / SUMMARY).get("finished")][::-1]


def _lock(folder: Path, locks: ExitStack) -> bool:
    """Locks a folder until ``locks`` is closed. Returns False if another process has its lock."""
    try:
        locks.enter_context(file_lock(folder / ".lock", timeout_seconds=0))
    except OSError as error:
        return not isinstance(error, TimeoutError)  # some network file systems have no locks
    return True
