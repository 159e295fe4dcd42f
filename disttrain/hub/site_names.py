"""Chooses and checks the name of a site. A process holds its name by a file lock in ``.disttrain/`` below the working folder.

So sites that run in one folder have different names. A restart finds the name that has become free, also on another host.
"""

import hashlib
import os
import secrets
import socket
import unicodedata
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from weakref import WeakSet

from pydantic import TypeAdapter, ValidationError

from disttrain.core.errors import UserError
from disttrain.hub.protocol.messages import SiteName

FOLDER = ".disttrain"
LONGEST_NAME = 48
"""Leaves room for the endings that tell equal names apart. In UTF-8, a name has at most 192 bytes, and fits a file's name."""
JOINERS = {0x200C: None, 0x200D: None}
"""Persian and Indic keyboards write these invisible characters, which only change the shapes of letters."""
_SITE_NAME = TypeAdapter(SiteName)


class NameLock:
    """Holds a site's name against the other processes in this folder. Raises BlockingIOError if one of them holds it.

    Attributes:
        token: equal only for locks of the same file on the same host. If the folder cannot hold a lock, it is random.
    """

    def __init__(self, name: str, file: Path) -> None:
        self.name = name
        self.token = secrets.token_hex(8)
        self._descriptor: int | None = None
        try:
            self._lock(file)
        except (OSError, ImportError, UnicodeError) as error:
            self.release()
            if isinstance(error, BlockingIOError):
                raise

    def _lock(self, file: Path) -> None:
        import fcntl  # Windows has none

        file.parent.mkdir(parents=True, exist_ok=True)
        (file.parents[1] / ".gitignore").write_text("*\n")
        self._descriptor = descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o666)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        _held.add(self)
        if not os.fstat(descriptor).st_size:
            os.write(descriptor, self.token.encode())
        identity = os.pread(descriptor, 64, 0), socket.gethostname(), os.fstat(descriptor).st_ino  # a copy is another file
        self.token = hashlib.sha256(repr(identity).encode()).hexdigest()[:16]

    def release(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def of_workers(self, number: int) -> list[str]:
        """Returns the site names of ``number`` workers that share this lock."""
        return [self.name, *(f"{self.name}.{place}" for place in range(2, number + 1))]


_held: WeakSet[NameLock] = WeakSet()


def _release_all() -> None:
    for claim in list(_held):
        claim.release()


if hasattr(os, "fork"):  # a DataLoader's processes would keep the name of a site that is dead
    os.register_at_fork(after_in_child=_release_all)


def normal_name(name: str) -> str:
    """Returns one spelling for all that look alike, such as "ü" as one character or as two: Unicode's NFC, without joiners."""
    normal = _composed(name)
    return normal if _is_a_name(normal) else name  # NFC makes some letters longer


def check_name(name: object) -> None:
    if name is not None and not (isinstance(name, str) and _is_a_name(normal_name(name))):
        raise UserError(f"a site's name has 1 to {LONGEST_NAME} letters, digits and signs of _.@-, in any alphabet, and begins "
                        f"with a letter, a digit or _; got {name!r:.80}")  # fmt: skip


def spelled_as_in(known: Collection[str], name: str) -> str:
    """Returns a name as a run knows it, or else its normal spelling. Earlier releases have stored names as they were typed."""
    normal = normal_name(name)
    return name if name in known else next((each for each in known if normal_name(each) == normal), normal)


def _composed(text: str) -> str:
    return unicodedata.normalize("NFC", text.translate(JOINERS))


def _is_a_name(text: str) -> bool:
    try:
        return 0 < len(_SITE_NAME.validate_python(text)) <= LONGEST_NAME
    except ValidationError:
        return False


def claims(given: str | None, known: Collection[str] = ()) -> Iterator[NameLock]:
    """Yields a lock for each name that this process could take, the best first.

    A ``given`` name is the only candidate. Otherwise this folder's earlier names that are ``known`` to the run come first, and
    then new ones of the form ``folder@host``.
    """
    check_name(given)
    if given is not None:
        given = spelled_as_in(known, given)
        try:
            yield NameLock(given, Path(FOLDER, "given", given))
        except BlockingIOError:
            raise UserError(f"another process in this folder is site {given}: end it, or give this one another name") from None
        return
    folder = Path(FOLDER, "sites")
    earlier = [name for name in known if name and os.path.isfile(folder / name)]
    for name in earlier:
        with suppress(BlockingIOError):
            yield NameLock(name, folder / name)
    usual = f"{_plain(Path.cwd().name) or 'root'}@{_plain(socket.gethostname().partition('.')[0])}"
    for number in count(1):
        if (name := usual if number == 1 else f"{usual}-{number}") not in earlier:
            with suppress(BlockingIOError):
                yield NameLock(name, folder / name)


def _plain(text: str) -> str:
    """Returns a folder's or host's name as a part of a site's, with a hyphen for every run of other characters."""
    words = [""]
    for each in _composed(text):
        if each not in ".@" and _is_a_name(f"_{each}" if any(words) else each):
            words[-1] += each
        elif words[-1]:
            words.append("")
    return "-".join(words).strip("-")[:20]
