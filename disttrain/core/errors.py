"""Exceptions for the user's mistakes, and the parts of error messages that many packages need."""

import difflib
import shlex
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType

from disttrain.core.log import logger


class UserError(ValueError):
    """A mistake by the user. It is reported as one clear message without a traceback, with exit code 2."""


class LibraryChanged(UserError):
    """A library lacks something that disttrain needs. No setting is to blame."""


class AlreadyReported(Exception):
    """A mistake by the user that has been reported already."""


@contextmanager
def users_mistakes(about: str = "") -> Iterator[None]:
    """Context for code that applies the user's settings: a ValueError or TypeError becomes a UserError, prefixed by ``about``."""
    try:
        yield
    except LibraryChanged:
        raise
    except (ValueError, TypeError) as error:
        raise UserError(f"{about}{error}") from error


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Returns a suggestion for a mistyped ``word``, to put before a list of the ``known`` words; empty if there is none.

    The suggestion is a similar word, or the initials of ``word``, such as ``lr`` for ``learning_rate``.
    """
    known = list(known)
    similar = difflib.get_close_matches(word, known, n=1)
    if similar:
        return f'did you mean "{similar[0]}"? '
    initials = "".join(part[:1] for part in word.split("_"))
    if len(initials) > 1 and initials in known:
        return f'did you mean "{initials}"? '
    return ""


def install_hint(extra: str) -> str:
    """Returns the command that installs an extra's packages into this Python, however disttrain itself was installed."""
    from importlib.metadata import PackageNotFoundError, requires  # slow to import

    try:
        requirements = requires("disttrain") or ()
    except PackageNotFoundError:
        return shlex.join([sys.executable, "-m", "pip", "install", f"{Path(__file__).parents[2]}[{extra}]"])  # a bare clone
    parts = (requirement.partition(";") for requirement in requirements)
    packages = [package.strip() for package, _, marker in parts if f'extra == "{extra}"' in marker]
    return shlex.join([sys.executable, "-m", "pip", "install", *packages])


def needs_extra(extra: str, what: str) -> UserError:
    """Returns the error for ``what``, such as "model.lora", which cannot import a package of the extra."""
    return UserError(f"{what} needs the packages of the extra `{extra}`: {install_hint(extra)}")


def exit_without_traceback(error: UserError) -> None:
    """Makes a script that does not catch ``error`` end with its message alone, and with exit code 2."""
    show = sys.excepthook

    def hook(kind: type[BaseException], raised: BaseException, trace: TracebackType | None) -> None:
        is_interactive = hasattr(sys, "ps1")
        if raised is not error or is_interactive:
            show(kind, raised, trace)
            return
        logger.error(error)
        sys.exit(2)

    sys.excepthook = hook


@contextmanager
def ending_with_the_message() -> Iterator[None]:
    """Context for disttrain's code inside somebody else's program. See :func:`exit_without_traceback`."""
    try:
        yield
    except UserError as error:
        exit_without_traceback(error)
        raise
