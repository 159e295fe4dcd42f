"""The processes of one sharded worker of an elastic run, which its launcher watches as if they were one."""

import signal
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from disttrain.launch.supervision import GRACE_SECONDS, start_worker
from disttrain.process.rank_info import RankInfo
from disttrain.process.shutdown import DONE, FAILED, STOPPED
from disttrain.worlds.store import serve_store


class Gang:
    """Starts ``info.processes`` of them. When one fails, or the first has ended, the others cannot go on."""

    def __init__(self, python: Sequence[str], folder: Path, info: RankInfo, stem: Path) -> None:
        self._store = serve_store(one_host=True)
        self._deadline: float | None = None
        self._code: int | None = None
        self._processes = []
        for number in range(info.processes):
            variables = replace(info, local_rank=number).variables("127.0.0.1", self._store.port)
            own = stem.with_name(f"process{number}-of-{stem.name}") if number else stem
            self._processes.append(start_worker(python, folder, variables, own, on_terminal=not number, hears_ctrl_c=False))

    def poll(self) -> int | None:
        """Returns the worker's exit code once all have ended. That of a process that has only lost a peer counts least."""
        if self._code is not None:
            return self._code
        codes = [process.poll() for process in self._processes]
        if any(code is not None for code in codes):
            self._deadline = self._deadline or time.monotonic() + GRACE_SECONDS
        if self._deadline is None or (None in codes and time.monotonic() < self._deadline):
            return None
        self.send_signal(signal.SIGKILL)
        first, *_ = [process.wait() for process in self._processes]
        telling = (code for code in codes if code not in (None, DONE, STOPPED, FAILED))
        self._code = first if first in (DONE, STOPPED) else next(telling, FAILED)
        return self._code

    def send_signal(self, number: int, /) -> None:
        for process in self._processes:
            process.send_signal(number)

    def wait(self) -> int:
        while (code := self.poll()) is None:
            time.sleep(0.02)
        return code
