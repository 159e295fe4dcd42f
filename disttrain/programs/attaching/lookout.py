"""Notices a process of the user's command that has loaded torch, and that disttrain has not got into. Linux only.

Such a process cannot tell us. But the kernel shows which files it has mapped, and `startup/` maps its own file as a mark. A fork
inherits that mark, and another program does not.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

import psutil

from disttrain.core.log import logger
from disttrain.programs.attaching.startup import sitecustomize

FIRST_PAUSE_SECONDS = 0.5
LONGEST_PAUSE_SECONDS = 10.0
"""The pause between two looks grows with the command's age, because each reads the table of all processes."""
TORCH = b"/libtorch_python"
COMPILE_WORKER = "/torch/_inductor/compile_worker/"
"""Part of the command of torch.compile's helpers. They train nothing, and torch gives them another ``PYTHONPATH``."""
UNREACHED = (
    "`{}` runs torch without disttrain, so nothing that it trains gets a strategy. disttrain gets into a program by PYTHONPATH: "
    "keep that value, and keep it first, as in `export PYTHONPATH=$PYTHONPATH:.`, and start Python without -I, -E or -S"
)


class Lookout:
    """Looks at this process's descendants until it has warned of one, or until the file ``receipt`` exists."""

    has_warned = False

    def __init__(self, receipt: Path) -> None:
        self._receipt = receipt
        self._started = time.monotonic()
        self._next_look = self._started + FIRST_PAUSE_SECONDS

    def look_if_due(self) -> None:
        now = time.monotonic()
        if self.has_warned or now < self._next_look:
            return
        self._next_look = now + min(LONGEST_PAUSE_SECONDS, max(FIRST_PAUSE_SECONDS, (now - self._started) / 10))
        if not self._receipt.exists():
            self._look()

    def _look(self) -> None:
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error, OSError):  # it has ended, or is another user's
                if is_unreached(process.pid) and not any(COMPILE_WORKER in each for each in process.cmdline()):
                    program, *arguments = process.cmdline() or ["python"]
                    logger.warning(UNREACHED.format(" ".join([os.path.basename(program), *arguments[:2]])[:100]))
                    self.has_warned = True
                    return


def is_unreached(pid: int) -> bool:
    """Reads twice, because the list of a process that is ending, or starting another program, may be cut short."""
    mark = os.fsencode(os.path.realpath(sitecustomize.__file__))
    lists = (Path(f"/proc/{pid}/maps").read_bytes() for _ in range(2))
    return all(TORCH in mapped and mark not in mapped for mapped in lists)
