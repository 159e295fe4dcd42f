"""Guards all files of a command: passes each change to the journal of its disk, and restores all journals at the end."""

import os
import stat
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from disttrain.core.log import logger
from disttrain.tools.profiling.guard.changes import FileChange
from disttrain.tools.profiling.guard.journal import FileJournal
from disttrain.tools.profiling.guard.keeping import CannotKeep, FileKeeper
from disttrain.tools.profiling.guard.places import COMPILED, NOT_STORED, cache_folders, is_inside, journal_folders
from disttrain.tools.profiling.guard.restoring import UndoneChanges, restore

SECONDS_FOR_OTHER_HOSTS = 10.0
"""How long a guard waits at its end for others that hold the same files."""
MOST_NAMED = 10
OTHER_MOUNTS = "the program sees other mounts than disttrain does: write `disttrain profile` inside its container"


class GuardedFiles:
    """Leaves the caches alone, and the folders ``unguarded``."""

    def __init__(self, unguarded: Sequence[str] = ()) -> None:
        self._unguarded = [*cache_folders(), *map(os.path.realpath, unguarded)]
        self._keepers: dict[str, FileKeeper] = {}
        self._appended: set[tuple[str, int]] = set()
        self._has_told_where = False

    def recover(self, folder: str) -> None:
        """Restores what a killed trial has left on the disk of ``folder``. Other disks follow before their first change."""
        if any(os.path.exists(each) for each in journal_folders(folder)):
            with suppress(CannotKeep, OSError):  # the first change will say so
                self._keeper_of(os.path.join(folder, "any"))

    def before(self, change: FileChange) -> None:
        """Makes sure that the change can be undone. Raises CannotKeep otherwise."""
        if not any(map(self._is_guarded, (change.path, change.target))):
            return
        if not change.is_visible:
            raise CannotKeep(OTHER_MOUNTS)
        try:
            self._prepare(change)
        except OSError as error:
            raise CannotKeep(f"the journal cannot keep it ({error})") from None

    def _prepare(self, change: FileChange) -> None:
        path = change.path
        if change.action == "create":
            leads_to_a_cache = any(is_inside(each, path) for each in self._unguarded)
            if not os.path.lexists(path) and not leads_to_a_cache and _may_change_the_folder_of(path):
                self._keep_names([path])
        elif change.action == "move":
            if os.path.lexists(path) and _may_change_the_folder_of(path):
                self._keep_names([each + below for below in _tree_of(path) for each in (path, change.target)])
        elif change.action in ("remove", "link"):
            if os.path.lexists(path) and (change.action == "link" or _may_change_the_folder_of(path)):
                self._keep_names([path])
        else:
            self._keep_contents(change)

    def _keep_names(self, paths: Sequence[str]) -> None:
        for path in filter(self._is_guarded, paths):
            keeper = self._keeper_of(path)
            with keeper.journal.locked():
                keeper.keep_name(path)
            self._tell_where(keeper)

    def _keep_contents(self, change: FileChange) -> None:
        try:
            status = os.lstat(change.path)
        except OSError:  # it is about to be made, or the call will fail
            return
        file = (change.path, status.st_ino)
        is_known = change.action == "append" and file in self._appended  # a log may be opened in every step
        if is_known or not stat.S_ISREG(status.st_mode) or not os.access(change.path, os.W_OK):
            return
        keeper = self._keeper_of(change.path)
        with keeper.journal.locked(), suppress(FileNotFoundError):  # another host has removed it meanwhile
            keeper.keep_contents(change)
        if change.action == "append":
            self._appended.add(file)
        self._tell_where(keeper)

    def _is_guarded(self, path: str) -> bool:
        if not path.startswith("/") or NOT_STORED.match(path) or COMPILED.search(path):
            return False
        return not any(is_inside(path, each) for each in self._unguarded)

    def _keeper_of(self, path: str) -> FileKeeper:
        cause = "there is no folder on its disk in which the journal may lie"
        for folder in journal_folders(os.path.dirname(path)):
            if folder in self._keepers:
                return self._keepers[folder]
            try:
                journal = FileJournal(Path(folder))
            except OSError as error:
                cause = f"the journal cannot be made ({error})"
                continue
            self._keepers[folder] = FileKeeper(journal)
            _recover(journal)
            return self._keepers[folder]
        raise CannotKeep(cause)

    def _tell_where(self, keeper: FileKeeper) -> None:
        if keeper.has_kept_a_file and not self._has_told_where:
            self._has_told_where = True
            logger.info(f"older files wait in {keeper.journal.folder} until the trial ends. If this whole job is killed, the "
                        "next `disttrain profile` puts them back")  # fmt: skip

    def restore(self) -> UndoneChanges:
        """Undoes the command's changes. All its processes must have ended."""
        undone = UndoneChanges()
        journals = [each.journal for each in self._keepers.values()]
        for journal in journals:
            with _naming_a_failure(journal, undone):
                journal.member.free_the_reserve()
                with journal.locked():  # both at once, or another trial could restore our files, and tell its own user
                    journal.member.let_go()
                    restore(journal, undone)
        deadline = time.monotonic() + SECONDS_FOR_OTHER_HOSTS
        for journal in journals:
            with _naming_a_failure(journal, undone):
                while _restore_or_wait(journal, undone, may_wait=time.monotonic() < deadline):
                    time.sleep(0.1)
            with suppress(OSError):  # others still use it
                journal.folder.rmdir()
        return undone


@contextmanager
def _naming_a_failure(journal: FileJournal, undone: UndoneChanges) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        reason = f"its journal {journal.folder.name} has failed ({error.strerror}). The next `disttrain profile` tries again"
        undone.left[str(journal.folder.parent)] = reason


def _recover(journal: FileJournal) -> None:
    undone = UndoneChanges()
    with journal.locked():
        restore(journal, undone)
    tell(undone, "an earlier trial was killed, and its changes are undone now")


def _restore_or_wait(journal: FileJournal, undone: UndoneChanges, may_wait: bool) -> bool:
    """Restores what no running command holds. Returns whether to try again, for files that another guard holds too."""
    with journal.locked():
        holding = journal.member.holding()
        restore(journal, undone)
        files = [each.path for each in (*journal.names.values(), *journal.contents.values()) if each.was != "folder"]
        shared = [each for each in files if journal.member.name in journal.holders[each] and journal.holders[each] & holding]
        if shared and may_wait:
            return True
        for path in shared:
            undone.left[journal.absolute(path)] = "another trial still uses it, and restores it when it ends"
        journal.leave()
    return False


def tell(undone: UndoneChanges, what: str) -> None:
    if undone.num_removed or undone.num_put_back:
        logger.info(f"{what}: {undone.num_removed} new files and folders removed, {undone.num_put_back} older ones put back")
    for path, reason in list(undone.left.items())[:MOST_NAMED]:
        logger.warning(f"{path} is not as it was before the trial: {reason}")
    if len(undone.left) > MOST_NAMED:
        logger.warning(f"{len(undone.left) - MOST_NAMED} more files are not as they were")


def _may_change_the_folder_of(path: str) -> bool:
    return os.access(os.path.dirname(path), os.W_OK)


def _tree_of(path: str) -> Iterator[str]:
    """Yields the endings that make ``path`` itself, and all paths below it."""
    yield ""
    if not os.path.islink(path):
        for folder, folders, files in os.walk(path):
            yield from (f"{folder.removeprefix(path)}/{name}" for name in (*folders, *files))
