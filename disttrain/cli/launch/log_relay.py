"""Connects a launcher's terminal with the logs: workers' warnings go from the logs to the terminal, and its own words to both."""

import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

from disttrain.core.log import show
from disttrain.recording.run_folder import RunFolder

WARNING = b"disttrain: warning: "
SECONDS_BETWEEN = 1.0


def say(text: str, folder: Path) -> None:
    """Prints a launcher's message, and keeps it in the logs of the run in ``folder``. It must not hold the join line."""
    line = f"disttrain: {text}"
    show(line, sys.stderr)
    path = RunFolder(folder).logs / "console.log"
    with suppress(OSError), path.open("a", encoding="utf-8", errors="backslashreplace") as log:  # it is on the screen anyway
        log.write(line + "\n")


class WarningRelay:
    """Follows the workers' logs in a folder, from their present ends on."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._read_bytes = {path: path.stat().st_size for path in logs.glob("rank*.log")}
        self._looked_at = time.monotonic()
        self._found = defaultdict[Path, Counter[bytes]](Counter)
        self._shown = Counter[bytes]()

    def show_new(self, now: bool = False) -> None:
        """Prints new warnings, once for all workers that give the same. Unless it is to look ``now``, it does once a second."""
        if not now and time.monotonic() < self._looked_at + SECONDS_BETWEEN:
            return
        self._looked_at = time.monotonic()
        for path in sorted(self._logs.glob("rank*.log")):
            for line in self._new_lines(path):
                if line.startswith(WARNING):
                    self._note(line, path)

    def _note(self, warning: bytes, log: Path) -> None:
        self._found[log][warning] += 1
        if self._found[log][warning] > self._shown[warning]:
            self._shown[warning] += 1
            show(warning.decode(errors="replace"), sys.stderr)

    def _new_lines(self, path: Path) -> list[bytes]:
        with suppress(OSError), path.open("rb") as log:
            start = log.seek(self._read_bytes.get(path, 0))
            written = log.read()
            whole = written[: max(written.rfind(b"\n"), written.rfind(b"\r")) + 1]  # progress bars end no line
            self._read_bytes[path] = start + len(whole)
            return whole.splitlines()
        return []
