"""The processes that run jobs: on this machine, or on a Ray cluster. Only the command's main thread calls a pool."""

import os
import signal
import socket
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, redirect_stderr, suppress
from io import StringIO
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from disttrain.cli.comparing.jobs import Failure, Job
from disttrain.core.errors import UserError
from disttrain.worlds.process.ray_cluster import ActorLost, Cluster, joined, missing, result_of
from disttrain.worlds.process.shutdown import stop_with_parent
from disttrain.worlds.process.start import available_cores, num_gpus

GRACE_SECONDS = 3.0
"""The time that a process gets to remove its temporary files, before it is killed."""
PRESENT_NODES = (
    "The device and the number of trainings at a time are chosen by the nodes that are there. If the cluster scales by itself, "
    "start its workers first, for example by min_workers in its config"
)


class Pool(ABC):
    """Runs jobs in the background. ``machines`` says where, and how many CPUs and GPUs there are."""

    machines: Cluster

    @abstractmethod
    def start(self, job: Job[Any]) -> None: ...

    @abstractmethod
    def finished(self, timeout: float) -> list[tuple[Job[Any], BaseModel]]:
        """Waits until a job has ended, for ``timeout`` seconds at most. Returns those that have, with their outcomes."""

    @abstractmethod
    def close(self) -> None:
        """Ends all jobs at once."""


class JobProcess:
    """A process of this machine that runs one job after another, so that it imports its libraries once."""

    def __init__(self, gpu: str | None, log: Path) -> None:
        self.job: Job[Any] | None = None
        ours, theirs = socket.socketpair()
        variables = {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        variables |= {} if gpu is None else {"CUDA_VISIBLE_DEVICES": gpu}
        program = f"from disttrain.core.import_path import preload; preload({__name__!r}); from {__name__} import serve; serve()"
        with theirs, log.open("ab") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-c", program],
                stdin=theirs.fileno(),
                stdout=output,
                stderr=output,
                env=os.environ | variables,
                start_new_session=True,  # Ctrl-C is for the command
            )
        self.connection = Connection(ours.detach())

    def terminate(self) -> None:
        self._process.terminate()

    def end(self) -> int:
        """Waits for the process to end, kills it if it does not, and returns its exit code."""
        self.connection.close()
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(GRACE_SECONDS)
        self._process.kill()
        return self._process.wait()


def serve() -> None:
    """Runs the jobs that the parent sends through standard input, which is a socket, and answers with their outcomes."""
    stop_with_parent()
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    connection = Connection(os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # a user's code must not read the jobs
    with suppress(EOFError, ConnectionError):
        while True:
            connection.send(connection.recv().run())


class LocalPool(Pool):
    """Starts a process of this machine whenever none is idle. They take the GPUs in turn, and write their output to ``log``."""

    def __init__(self, log: Path, may_use_gpus: bool = True) -> None:
        self.machines = Cluster("this machine", available_cores(), num_gpus() if may_use_gpus else 0)
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        self._gpus = (visible.split(",") if visible else list(map(str, range(self.machines.gpus))))[: self.machines.gpus]
        self._log = log
        self._processes: dict[int, JobProcess] = {}

    def start(self, job: Job[Any]) -> None:
        busy = {number for number, each in self._processes.items() if each.job is not None}
        number = min(set(range(len(busy) + 1)) - busy)
        if number not in self._processes:
            self._processes[number] = JobProcess(self._gpus[number % len(self._gpus)] if self._gpus else None, self._log)
        self._processes[number].job = job
        with suppress(ConnectionError):  # a process that has died is found by `finished`
            self._processes[number].connection.send(job)

    def finished(self, timeout: float) -> list[tuple[Job[Any], BaseModel]]:
        ready = wait([each.connection for each in self._processes.values() if each.job is not None], timeout)
        return [self._take(number) for number, each in list(self._processes.items()) if each.connection in ready]

    def _take(self, number: int) -> tuple[Job[Any], BaseModel]:
        process = self._processes[number]
        job, process.job = process.job, None
        assert job is not None
        try:
            return job, process.connection.recv()
        except (EOFError, ConnectionError):
            code = self._processes.pop(number).end()
        how = "was killed, as when memory runs out: try --jobs 1" if code == -signal.SIGKILL else f"has ended with code {code}"
        return job, Failure(status="failed", reason=f"its process {how}")

    def close(self) -> None:
        for process in self._processes.values():
            process.terminate()
        while self._processes:
            self._processes.popitem()[1].end()


def _run_on_ray(job: Job[Any], work: str, modules: Sequence[str]) -> tuple[BaseModel, str]:
    """Returns a job's outcome, and its messages."""
    with suppress(OSError):  # a node needs the folder only if the config has relative paths
        os.chdir(work)
    sys.path += [each for each in modules if each not in sys.path]
    with redirect_stderr(StringIO()) as messages:
        return job.run(), messages.getvalue()


class RayPool(Pool):
    """Runs each job as a task of the Ray that this process has joined. ``modules`` are the folders with the user's code."""

    def __init__(self, machines: Cluster, threads: int, modules: Sequence[str], log: Path) -> None:
        if not machines.cpus:
            raise UserError(f"{machines.place} has no node with CPUs at present. {PRESENT_NODES}")
        if threads > machines.cpus:
            raise UserError(f"launch.threads={threads}: {machines.place} has {machines.cpus} CPUs")
        import ray

        self.machines, self._modules, self._log = machines, modules, log
        self._task = ray.remote(num_cpus=threads, num_gpus=min(1, machines.gpus), max_retries=0)(_run_on_ray)
        self._running: dict[Any, Job[Any]] = {}

    def start(self, job: Job[Any]) -> None:
        self._running[self._task.remote(job, os.getcwd(), self._modules)] = job

    def finished(self, timeout: float) -> list[tuple[Job[Any], BaseModel]]:
        import ray

        ready, _ = ray.wait(list(self._running), timeout=timeout)
        return [(self._running.pop(call), self._outcome_of(call)) for call in ready]

    def _outcome_of(self, call: Any) -> BaseModel:
        try:
            outcome, messages = result_of(call)
        except (ActorLost, ImportError) as error:  # a node may lack a package
            return Failure(status="failed", reason=str(error))
        with self._log.open("a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(messages)
        return outcome

    def close(self) -> None:
        import ray

        while self._running:
            ray.cancel(self._running.popitem()[0])


@contextmanager
def pool_on(
    ray: str | None, log: Path, may_use_gpus: bool, threads: int, modules: Sequence[str], timeout: float
) -> Iterator[Pool]:
    """Yields the pool of this machine, or that of the Ray cluster at an address. ``local`` starts a Ray on this machine."""
    if ray is None:
        with closing(LocalPool(log, may_use_gpus)) as pool:
            yield pool
        return
    if fault := missing("--ray"):
        raise UserError(fault)
    with joined(None if ray == "local" else ray, "--ray", timeout) as cluster:
        machines = Cluster(
            cluster.place if ray != "local" else "a Ray of this machine", cluster.cpus, cluster.gpus * may_use_gpus
        )
        with closing(RayPool(machines, threads, modules, log)) as on_ray:
            yield on_ray
