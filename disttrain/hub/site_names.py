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
from functools import cached_property
from itertools import count
from pathlib import Path

from filelock import Timeout
from pydantic import TypeAdapter, ValidationError

from disttrain.core.errors import UserError
from disttrain.core.locks import file_lock
from disttrain.hub.protocol.messages import SiteName

FOLDER = ".disttrain"
LONGEST_NAME = 48
"""Leaves room for the endings that tell equal names apart. In UTF-8, a name has at most 192 bytes, and fits a file's name."""
JOINERS = {0x200C: None, 0x200D: None}
"""Persian and Indic keyboards write these invisible characters, which only change the shapes of letters."""
_SITE_NAME = TypeAdapter(SiteName)


class NameLock:
    """Holds a site's name against the other processes in this folder. Raises TimeoutError if one of them holds it."""

    def __init__(self, name: str, file: Path) -> None:
        self.name = name
        self._token_file = file.absolute().with_name(f".{file.name}.token")
        self._lock = file_lock(file, timeout_seconds=0)
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            (file.parents[1] / ".gitignore").write_text("*\n")
            self._lock.acquire()
        except (OSError, UnicodeError) as error:
            if isinstance(error, Timeout):
                raise

    @cached_property
    def token(self) -> str:
        """Equal only for locks of the same file on the same host. If the folder cannot hold a lock, it is random."""
        file = self._token_file
        with suppress(OSError):
            if self._lock.is_locked:
                if not file.exists():
                    file.write_text(secrets.token_hex(8))
                identity = file.read_bytes(), socket.gethostname(), file.stat().st_ino  # a copy is another file
                return hashlib.sha256(repr(identity).encode()).hexdigest()[:16]
        return secrets.token_hex(8)

    def release(self) -> None:
        self._lock.release()

    def of_workers(self, number: int) -> list[str]:
        """Returns the site names of ``number`` workers that share this lock."""
        return [self.name, *(f"{self.name}.{place}" for place in range(2, number + 1))]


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
        except TimeoutError:
            raise UserError(f"another process in this folder is site {given}: end it, or give this one another name") from None
        return
    folder = Path(FOLDER, "sites")
    earlier = [name for name in known if name and os.path.isfile(folder / name)]
    for name in earlier:
        with suppress(TimeoutError):
            yield NameLock(name, folder / name)
    usual = f"{_plain(Path.cwd().name) or 'root'}@{_plain(socket.gethostname().partition('.')[0])}"
    for number in count(1):
        if (name := usual if number == 1 else f"{usual}-{number}") not in earlier:
            with suppress(TimeoutError):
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
