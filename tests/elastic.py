"""Elastic runs of real processes, forked from the kit's server, that are killed, frozen and joined by others.

def test_it(elastic):
    run = elastic(3, train, config, folder)     # each process calls train(config, folder)
    run.kill(1)
    run.join()
    results = run.results()                     # by the workers' numbers, of those that ended well
"""

import faulthandler
import os
import pickle
import signal
import time
import traceback
from collections.abc import Callable, Iterator
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.joining import OwnHub, new_line, open_store
from disttrain.worlds.process.rank_info import RankInfo


class ElasticRun:
    """A hub on the loopback, and the workers of one host. This object does what their launcher would."""

    def __init__(
        self, context: ForkServerContext, folder: Path, founders: int, function: Callable[..., Any], *arguments: Any
    ) -> None:
        self._context, self._folder, self._founders = context, folder, founders
        self._body, self.processes = (function, arguments), dict[int, Any]()
        folder.mkdir()
        self.hub = OwnHub("127.0.0.1", folder / "hub")
        self.line = new_line(self.hub.address)
        self.run_state = RunState.open(open_store(self.line), proposal=new_spec(founders, config="a config"))
        for number in range(founders):
            self.start(number)

    def start(self, number: int) -> None:
        arguments = (number, self._founders, self.line.text(), self._folder, *self._body)
        self.processes[number] = self._context.Process(target=_worker, args=arguments, daemon=True)
        self.processes[number].start()

    def join(self) -> int:
        number = self.run_state.enrol(self.run_state.spec.place)
        self.start(number)
        return number

    def signal(self, number: int, what: int) -> None:
        os.kill(self.processes[number].pid, what)

    def kill(self, number: int) -> None:
        self.signal(number, signal.SIGKILL)
        self.run_state.post("gone", number, "it was killed")

    def wait_for(self, number: int) -> None:
        """Waits until a round has closed with a contribution of this worker."""
        self.wait_until(lambda: number in self.run_state.newest.contributors)

    def wait_until(self, condition: Callable[[], Any], seconds: float = 120) -> None:
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline, self.accounts()
            assert any(process.is_alive() for process in self.processes.values()), self.accounts()
            time.sleep(0.005)

    def results(self, seconds: float = 150) -> dict[int, Any]:
        """Waits for all workers; returns what they have returned."""
        deadline = time.monotonic() + seconds
        for process in self.processes.values():
            process.join(max(0.0, deadline - time.monotonic()))
            assert process.exitcode is not None, f"not over after {seconds} s\n{self.accounts()}"
        return {int(path.stem): pickle.loads(path.read_bytes()) for path in sorted(self._folder.glob("*.result"))}  # our own

    def accounts(self) -> str:
        """What the workers have said, and where those are that still run."""
        for number, process in self.processes.items():
            if process.is_alive():
                self.signal(number, signal.SIGUSR2)
        time.sleep(0.5)
        return "\n".join(f"--- {path.name}\n{path.read_text()}" for path in sorted(self._folder.glob("*.txt")))


def _worker(
    number: int, founders: int, line: str, folder: Path, function: Callable[..., Any], arguments: tuple[Any, ...]
) -> None:
    log = (folder / f"{number}.txt").open("a", buffering=1)
    os.dup2(log.fileno(), 1)
    os.dup2(log.fileno(), 2)
    faulthandler.register(signal.SIGUSR2, log, all_threads=True)
    os.environ |= RankInfo(number, founders, 0, founders, meeting_point=line).variables("", 0)
    import torch

    torch.set_num_threads(1)
    try:
        result = function(*arguments)
        beside = folder / f"{number}.partial"
        beside.write_bytes(pickle.dumps(result))
        beside.rename(folder / f"{number}.result")
    except BaseException:
        traceback.print_exc(file=log)
    os._exit(0)


@pytest.fixture
def elastic(server: ForkServerContext, tmp_path: Path) -> Iterator[Callable[..., ElasticRun]]:
    """``elastic(n, function, *arguments)``: an :class:`ElasticRun`; nothing of it is left after the test."""
    runs: list[ElasticRun] = []

    def start(founders: int, function: Callable[..., Any], *arguments: Any) -> ElasticRun:
        runs.append(ElasticRun(server, tmp_path / f"processes{len(runs)}", founders, function, *arguments))
        return runs[-1]

    yield start
    for run in runs:
        for process in run.processes.values():
            process.kill()
            process.join()
        run.run_state.close()
        run.hub.close()
