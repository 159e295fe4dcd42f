"""All output: messages go through the logger named ``disttrain``, and the results of commands through :func:`write_line`.

Messages are shown on stderr without any set-up. ``logging.getLogger("disttrain").setLevel("WARNING")`` keeps only warnings,
and a run's closing lines. Nothing else that a program does to ``logging`` hides or changes them. Its handlers get them too,
except those that write to the console.

In a run with a folder, each message appears once on the screen and once in the log files. If stderr is the screen,
:func:`copy_messages_to` copies messages to the log file. If a launcher has redirected stderr to a log file,
:func:`show_on_stdout` copies them to the screen.

Any thread may log. A handler runs in the thread that logs, under the lock that ``logging`` gives each handler.
"""

import logging
import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, redirect_stderr, suppress
from pathlib import Path
from typing import TextIO
from weakref import WeakMethod

from disttrain.core.wrapping import replaced

STDOUT = 1
STDERR = 2
ERASE_LINE = "\r\x1b[2K"


def _format_line(record: logging.LogRecord, handler: logging.Handler) -> str:
    kind = "warning: " if record.levelno == logging.WARNING else ""
    return f"disttrain: {kind}{handler.format(record)}"


class _Console(logging.Handler):
    """Prints to the current ``sys.stderr``."""

    def emit(self, record: logging.LogRecord) -> None:
        print(_format_line(record, self), file=sys.stderr, flush=True)


class _LogAndScreen(logging.Handler):
    """Replaces :class:`_Console` in a worker whose stderr is a log file: prints to that file, and to stdout."""

    def __init__(self, with_warnings: bool) -> None:
        super().__init__()
        self._log = sys.stderr  # a progress bar may replace sys.stderr
        self._with_warnings = with_warnings

    def emit(self, record: logging.LogRecord) -> None:
        line = _format_line(record, self)
        print(line, file=self._log, flush=True)
        if self._with_warnings or record.levelno != logging.WARNING:
            show(line, sys.stdout)


class _CallbackHandler(logging.Handler):
    """Passes each message to the method that :func:`copy_messages_to` has registered."""

    keep: WeakMethod[Callable[[str], None]] | None = None

    def emit(self, record: logging.LogRecord) -> None:
        keep = None if self.keep is None else self.keep()
        if keep is not None:
            keep(_format_line(record, self))


class WithoutRepeats(logging.Filter):
    """Lets each text pass only once."""

    def __init__(self) -> None:
        super().__init__()
        self._seen: set[str] = set()

    def filter(self, record: logging.LogRecord) -> bool:
        text = record.getMessage()
        is_new = text not in self._seen
        self._seen.add(text)
        return is_new


class _OwnLogger(logging.Logger):
    """Heeds only its own level and filters. ``dictConfig`` and ``logging.disable`` would switch a plain logger off."""

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        return level >= self.level

    def handle(self, record: logging.LogRecord) -> None:
        if self.filter(record):
            programs = [each for each in logging.root.handlers if not _writes_to_the_console(each)] if self.propagate else []
            for handler in (*self.handlers, *programs):
                if record.levelno >= handler.level:
                    handler.handle(record)


def _writes_to_the_console(handler: logging.Handler) -> bool:
    return _unwrapped(getattr(handler, "stream", None)) in (_unwrapped(sys.stderr), _unwrapped(sys.stdout))


def _unwrapped(stream: object) -> object:
    """Returns the real stream behind the proxy that rich installs while it shows a progress bar."""
    return getattr(stream, "rich_proxied_file", stream)


logger = logging.getLogger("disttrain")
logger.__class__ = _OwnLogger  # a program may have asked for this logger already
_console = _Console()
_callback_handler = _CallbackHandler()
logger.addHandler(_console)
logger.addHandler(_callback_handler)
if logger.level == logging.NOTSET:
    logger.setLevel(logging.INFO)


def at_any_level() -> AbstractContextManager[object]:
    """Context for a run's closing lines. Some programs raise the level of every logger that they find."""
    return replaced(logger, "level", logging.INFO)


def write_line(text: str, stream: TextIO | None = None) -> None:
    """Writes a command's result to stdout: a table, JSON or a join line. Results may hold secrets, so they are never logged."""
    print(text, file=stream, flush=True)


def show(line: str, stream: TextIO) -> None:
    """Prints a line where another process may have a progress bar. The line takes the bar's row, and the bar moves down."""
    erases = stream.isatty() and os.environ.get("TERM") != "dumb"
    stream.write(f"{ERASE_LINE if erases else ''}{line}\n")  # in one piece, or the bar could be drawn over it
    stream.flush()


def writes_into(descriptor: int, folder: Path) -> bool:
    """Whether ``STDOUT`` or ``STDERR`` of this process is a file in ``folder``."""
    with suppress(OSError):
        return any(os.path.samestat(os.fstat(descriptor), path.stat()) for path in folder.iterdir())
    return False


def copy_messages_to(keep: Callable[[str], None] | None) -> None:
    """Also passes every message to the bound method ``keep``, for as long as its object lives. Replaces any earlier method."""
    _callback_handler.keep = None if keep is None else WeakMethod(keep)


def show_on_stdout(with_warnings: bool) -> None:
    """Prints messages on stdout too, for a worker whose stderr is a log. A launcher may show the warnings itself."""
    if _console in logger.handlers:
        logger.removeHandler(_console)
        logger.addHandler(_LogAndScreen(with_warnings))


def bars_on_the_screen() -> AbstractContextManager[object]:
    """Inside this context, a library's progress bars reach the terminal even if stderr is a log."""
    is_hidden = any(isinstance(handler, _LogAndScreen) for handler in logger.handlers) and sys.stdout.isatty()
    return redirect_stderr(sys.stdout) if is_hidden else nullcontext()
