"""Run a function as N workers over gloo: real processes, forked from a server that has imported torch once.

    def gathers_in_worker_order(world):
        return world.gather(world.ids[None].float()).flatten().tolist()

    def test_gather(workers):
        assert workers(4, gathers_in_worker_order) == [[0.0, 1.0, 2.0, 3.0]] * 4

A group that is not done in time is killed whole, with every process that its workers started. The failure says of each worker
whether it finished, raised, died or hung, with its traceback or the Python stacks of all its threads. ``tests/faults.py`` makes
workers die, hang, dawdle or send rubbish at a chosen step.

Workers stay alive for later cases, because a new process costs more than most cases do. Each case gets a new process group. A
worker is replaced if its group has failed, or if ``tests/leftovers.py`` finds that the case has left something behind, such as a
patch or a thread. Tests with the marker ``new_processes`` or ``slow`` get processes of their own.

Tests that use a fixture of this file carry the marker ``multiprocess``. ``tests/repeat.sh`` runs those 20 times and counts the
rounds that failed.

The workers meet through a TCPStore. A port that is found free first and bound later can be lost to another process in between,
which is why torch's own tests meet in a file; here nothing comes in between: the test process itself binds port 0, the operating
system picks the number, and the listening socket stays open until the group has ended. Unlike a FileStore it also serves the code
under test that reads MASTER_ADDR and MASTER_PORT, as torchrun's store does (``launched``), and outlives any worker.
"""

import faulthandler
import gc
import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

from disttrain.worlds.process.key_value_stores import serve_store
from tests.device import DEVICE, ON_A_GPU
from tests.faults import PRINT_OWN_STACK, PRINT_STACKS, check_all_have_struck
from tests.leftovers import Inventory, Settings, disconnect

TIMEOUT_SECONDS = 180.0  # for what takes seconds on a quiet machine
GRACE_SECONDS = 3.0  # after a worker's failure, for its peers to notice and to say what they saw
STACKS_SECONDS = 1.0  # at most, for hung workers to print their stacks
CLEANING_SECONDS = 2  # at most, for a worker to get ready for its next case


class WorkerFailed(AssertionError):
    """A worker raised, died or hung; the message has what became of every worker."""


@pytest.fixture(scope="session")
def server() -> ForkServerContext:
    """Where workers are forked from: a process that has torch in memory and no threads.

    It has transformers and its kin too, if the collected tests import them.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.preloaded", *["tests.preloaded_trainers"] * ("transformers" in sys.modules)])
    first = context.Process(target=int)  # the imports' seconds are nobody's time limit
    first.start()
    first.join()
    return context


@pytest.fixture(scope="session")
def idle() -> Iterator[list["Worker"]]:
    """The workers that wait for their next case."""
    waiting: list[Worker] = []
    yield waiting
    _kill([worker.process for worker in waiting])


@pytest.fixture
def kept(request: pytest.FixtureRequest, idle: list["Worker"]) -> list["Worker"] | None:
    """The workers that this test may share with others; None if it needs new ones."""
    return None if ON_A_GPU or any(request.node.get_closest_marker(name) for name in ("new_processes", "slow")) else idle


@pytest.fixture
def workers(server: ForkServerContext, kept: list["Worker"] | None, tmp_path: Path) -> Callable[..., list[Any]]:
    """``workers(n, function, *arguments, timeout=…)`` calls ``function(world, *arguments)`` in n processes; their results."""

    def run(size: int, function: Callable[..., Any], *arguments: Any, timeout: float = TIMEOUT_SECONDS) -> list[Any]:
        folder = Path(tempfile.mkdtemp(dir=tmp_path))
        return run_workers(server, folder, size, _in_world, function, arguments, timeout=timeout, kept=kept)

    return run


@pytest.fixture
def launched(server: ForkServerContext, kept: list["Worker"] | None, tmp_path: Path) -> Callable[..., list[Any]]:
    """Like ``workers``, but ``function(*arguments)`` finds torchrun's environment variables instead of a world."""

    def run(size: int, function: Callable[..., Any], *arguments: Any, timeout: float = TIMEOUT_SECONDS) -> list[Any]:
        folder = Path(tempfile.mkdtemp(dir=tmp_path))
        return run_workers(server, folder, size, _call, function, arguments, timeout=timeout, kept=kept)

    return run


@dataclass(frozen=True)
class Case:
    """One worker's part in one call, with the test process's working directory and import path at that moment."""

    rank: int
    size: int
    port: int
    folder: Path
    pickled_call: bytes
    may_stay: bool
    directory: str = field(default_factory=os.getcwd)
    path: list[str] = field(default_factory=lambda: list(sys.path))


class Worker:
    """A process that takes cases through a pipe. After each it ends, or says that it is ready for the next."""

    def __init__(self, context: ForkServerContext) -> None:
        self.pipe, other_end = context.Pipe()
        self.process = context.Process(target=_serve, args=(other_end,), daemon=True)
        self.process.start()
        other_end.close()
        self._is_ready = False

    def begin(self, case: Case) -> None:
        self._is_ready = False
        (case.folder / f"{case.rank}.stacks").touch()
        self.pipe.send(case)

    def is_busy(self) -> bool:
        with suppress(EOFError, ConnectionError):
            self._is_ready = self._is_ready or (self.pipe.poll() and self.pipe.recv())
        return not self._is_ready and self.process.is_alive()


def run_workers(
    context: ForkServerContext,
    folder: Path,
    size: int,
    body: Callable[..., Any],
    *arguments: Any,
    timeout: float,
    kept: list[Worker] | None = None,
) -> list[Any]:
    """Call ``body(*arguments)`` in ``size`` processes that torchrun could have started; their results in rank order.

    With ``kept``, the workers are taken from that list as far as it goes, and go back to it if all have succeeded.

    Raises:
        WorkerFailed: if a worker has no result after ``timeout`` seconds, or soon after another one failed.
    """
    store, call = serve_store(one_host=True), pickle.dumps((body, arguments))
    results = [folder / f"{rank}.result" for rank in range(size)]
    group: list[Worker] = []
    staying: list[Worker] = []
    try:
        for rank in range(size):
            group.append(kept.pop(0) if kept else Worker(context))
            group[-1].begin(Case(rank, size, store.port, folder, call, may_stay=kept is not None))
        processes, start = [worker.process for worker in group], time.monotonic()
        _wait_for_end(group, folder, start + timeout)
        hung = [rank for rank, worker in enumerate(group) if worker.is_busy()]
        seconds = time.monotonic() - start
        _print_stacks(processes, folder, hung)
        has_succeeded = not hung and all(path.exists() for path in results)
        if has_succeeded and kept is not None:
            staying = [worker for worker in group if worker.process.is_alive()]
            kept[:0] = staying
    finally:  # also on Ctrl-C, which does not reach the workers in sessions of their own
        _kill([worker.process for worker in group if worker not in staying])
    if not has_succeeded:
        accounts = [_account(rank, process, folder, rank in hung) for rank, process in enumerate(processes)]
        raise WorkerFailed("\n".join([f"after {seconds:.1f} s (limit {timeout:g} s):", *accounts]))
    return [pickle.loads(path.read_bytes()) for path in results]  # written by this very test run


def _wait_for_end(group: list[Worker], folder: Path, deadline: float) -> None:
    """Return when all are done, at the deadline, or when one has failed and its peers have had time to fail too."""
    failed = False
    while (busy := [worker for worker in group if worker.is_busy()]) and time.monotonic() < deadline:
        ended = [rank for rank, worker in enumerate(group) if worker.process.exitcode]
        has_died = any(not (folder / f"{rank}.result").exists() for rank in ended)
        if not failed and (has_died or list(folder.glob("*.failed"))):
            failed, deadline = True, min(deadline, time.monotonic() + GRACE_SECONDS)
        if wait([worker.pipe for worker in busy] + [worker.process.sentinel for worker in busy], timeout=0.1):
            time.sleep(0.001)  # a pipe closes a moment before its process has ended


def _print_stacks(processes: list[ForkServerProcess], folder: Path, hung: list[int]) -> None:
    """Let hung workers write the stacks of all their threads, and wait until the files have stopped growing."""
    for rank in hung:
        with suppress(ProcessLookupError):
            os.kill(processes[rank].pid, PRINT_STACKS)
    sizes, deadline = [0] * len(hung), time.monotonic() + STACKS_SECONDS
    while hung and time.monotonic() < deadline:
        time.sleep(0.1)
        before, sizes = sizes, [(folder / f"{rank}.stacks").stat().st_size for rank in hung]
        if sizes == before and all(sizes):
            return


def _kill(processes: list[ForkServerProcess]) -> None:
    """End what is left: workers that hang, and what any worker has started and not ended."""
    for process in processes:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.kill()  # it may not have come to lead a group yet
        process.join()


def _serve(pipe: Connection) -> None:
    """Run cases until one fails, or leaves something in this process that the next could meet."""
    os.setsid()  # its children are killed with it
    torch.set_num_threads(1)
    settings = Settings()
    with suppress(EOFError):  # the test process has ended
        while True:
            case = pipe.recv()
            with (case.folder / f"{case.rank}.stacks").open("w") as stacks:
                faulthandler.register(PRINT_STACKS, stacks, all_threads=True)
                faulthandler.register(PRINT_OWN_STACK, stacks, all_threads=False)
                if not _clean_up(settings, _run_case(case)):
                    break
            pipe.send(True)
    os._exit(0)


def _run_case(case: Case) -> Inventory:
    """Write the case's result or failure. Return what the process held before it, or end the process if it may not stay."""
    os.chdir(case.directory)
    sys.path[:] = case.path
    os.environ |= {
        "RANK": str(case.rank), "WORLD_SIZE": str(case.size), "LOCAL_RANK": str(case.rank), "LOCAL_WORLD_SIZE": str(case.size),
        "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(case.port), "TORCHELASTIC_USE_AGENT_STORE": "True",
        "OMP_NUM_THREADS": "1",  # a run of one worker would take all cores, and wait for those that other tests use
    }  # fmt: skip
    try:
        body, arguments = pickle.loads(case.pickled_call)
        inventory = Inventory() if case.may_stay else None
        result = body(*arguments)
        check_all_have_struck()
        _write(case.folder / f"{case.rank}.result", pickle.dumps(result))
    except BaseException:
        _write(case.folder / f"{case.rank}.failed", traceback.format_exc().encode())
        os._exit(0)
    if inventory is None:
        os._exit(0)  # at once: freeing the result could wait for a peer
    return inventory


def _clean_up(settings: Settings, inventory: Inventory) -> bool:
    """Return whether this process is fit for another case. It is ended if that takes long, as with a message under way."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(CLEANING_SECONDS)
    settings.restore()
    disconnect()
    signal.alarm(0)
    is_fit = inventory.change() is None
    gc.freeze()  # what the case has imported
    return is_fit


def _write(path: Path, content: bytes) -> None:
    beside = path.with_suffix(".partial")
    beside.write_bytes(content)
    beside.rename(path)


def _in_world(function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    from datetime import timedelta

    from disttrain.worlds import TorchWorld

    timeout = timedelta(seconds=150 if ON_A_GPU else 30)  # there, workers first compile kernels
    if ON_A_GPU:
        os.environ |= {"NCCL_HOSTID": f"worker-{os.environ['RANK']}", "NCCL_SOCKET_IFNAME": "lo", "NCCL_NET": "Socket"}
        torch.cuda.set_device(DEVICE)
        torch.cuda.init()
    dist.init_process_group("cpu:gloo,cuda:nccl" if ON_A_GPU else "gloo", timeout=timeout)
    dist.barrier()  # a worker that ends at once must not leave the others in the middle of connecting
    result = function(TorchWorld(timeout=timeout), *arguments)
    if ON_A_GPU:  # nccl may still be sending to a peer that waits for its turn
        torch.cuda.synchronize()
        dist.barrier()
    return result


def _call(function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    return function(*arguments)


def _account(rank: int, process: ForkServerProcess, folder: Path, hung: bool) -> str:
    """What became of one worker, as the failure tells it."""
    if hung:
        stacks = (folder / f"{rank}.stacks").read_text() or f"none: it did not answer within {STACKS_SECONDS:g} s\n"
        return f"--- worker {rank} hung and was killed; its stacks:\n{stacks}"
    if (folder / f"{rank}.result").exists():
        return f"--- worker {rank} finished"
    if (folder / f"{rank}.failed").exists():
        return f"--- worker {rank} raised:\n{(folder / f'{rank}.failed').read_text()}"
    code = process.exitcode or 0
    return f"--- worker {rank} " + (f"was killed by {signal.Signals(-code).name}" if code < 0 else f"exited with code {code}")
