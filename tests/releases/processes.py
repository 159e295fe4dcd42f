"""Runs a Python command line in processes from a fork server: in new ones, or in a pair that serves many commands."""

import gc
import os
import runpy
import signal
import socket
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from functools import cache
from multiprocessing.connection import wait
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist

SECONDS = 180
GRACE_SECONDS = 5
"""The time that the others get after one process has failed."""


def python(server, folder, arguments, workers=0, before=None):
    """``python ARGUMENTS`` in ``folder``, alone or as workers of torchrun. Returns the worst exit code, and the output."""
    with _launch(workers) as (environments, output):
        processes = [server.Process(target=_once, args=(folder, arguments, each, output, before)) for each in environments]
        try:
            for process in processes:
                process.start()
            _wait(processes)
        finally:
            _kill(processes)
        return _worst(each.exitcode for each in processes), Path(output).read_text()


def succeed(*arguments, **named):
    code, output = python(*arguments, **named)
    assert code == 0, f"exit code {code}:\n{output}"
    return output


class Pair:
    """Two processes that run one command after another, and so import and warm up only once. A failure replaces them."""

    def __init__(self, server):
        self._server = server
        self._processes = []
        self._pipes = []

    def python(self, folder, arguments, workers=0):
        """Does what the function :func:`python` does, for at most two workers."""
        while len(self._pipes) < max(workers, 1):
            ours, theirs = self._server.Pipe()
            self._processes.append(self._server.Process(target=_serve, args=(theirs,), daemon=True))
            self._processes[-1].start()
            self._pipes.append(ours)
            theirs.close()
        with _launch(workers) as (environments, output):
            pipes = self._pipes[: len(environments)]
            code = -signal.SIGKILL
            try:
                for pipe, environment in zip(pipes, environments, strict=True):
                    pipe.send((folder, arguments, environment, output))
                code = _worst(_answers(pipes))
            finally:
                if code:
                    self.close()
            return code, Path(output).read_text()

    def close(self):
        _kill(self._processes)
        self._processes.clear()
        self._pipes.clear()


@contextmanager
def _launch(workers):
    """Yields each process's variables, and the file for their output."""
    listening = socket.create_server(("127.0.0.1", 0))
    port = listening.getsockname()[1]
    store = dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False, master_listen_fd=listening.detach())
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "TORCHELASTIC_USE_AGENT_STORE": True}
    common |= {"WORLD_SIZE": workers, "LOCAL_WORLD_SIZE": workers}
    with tempfile.NamedTemporaryFile() as output:
        yield [common | {"RANK": rank, "LOCAL_RANK": rank} for rank in range(workers)] or [{}], output.name
    del store


def _worst(codes):
    return max(codes, key=lambda code: (code > 0, abs(code)))


def _wait(processes):
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline and (alive := [each for each in processes if each.is_alive()]):
        alive[0].join(0.1)
        if any(each.exitcode for each in processes):
            deadline = min(deadline, time.monotonic() + GRACE_SECONDS)


def _answers(pipes):
    """Returns the exit codes that the pipes bring. A process that ends or hangs counts as failed."""
    codes = {}
    while left := [pipe for pipe in pipes if pipe not in codes]:
        if not (ready := wait(left, GRACE_SECONDS if any(codes.values()) else SECONDS)):
            return [*codes.values(), -signal.SIGKILL]
        for pipe in ready:
            codes[pipe] = 1
            with suppress(EOFError):
                codes[pipe] = pipe.recv()
    return codes.values()


def _kill(processes):
    for process in processes:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.kill()  # it may not lead a group yet
        process.join()


def _once(folder, arguments, environment, output, before):
    os.setsid()
    _run(folder, arguments, environment, output, before)


def _serve(pipe):
    import sklearn.datasets

    os.setsid()
    sklearn.datasets.load_digits = cache(sklearn.datasets.load_digits)  # reading them takes a fifth of a small run
    with mock.patch("os._exit", sys.exit), suppress(EOFError):  # a worker ends by os._exit
        while True:
            command = pipe.recv()
            code = 0
            try:
                with mock.patch.dict(os.environ):
                    _run(*command)
            except SystemExit as end:
                code = end.code or 0
            if dist.is_initialized() and not code:
                gc.collect()  # a DDP module must not outlive its group
                dist.destroy_process_group()
            sys.stdout.flush()
            sys.stderr.flush()
            pipe.send(code)


def _run(folder, arguments, environment, output, before=None):
    os.chdir(folder)
    os.environ.update({key: str(value) for key, value in environment.items()}, OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
    torch.set_num_threads(1)
    with open(output, "a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    if before:
        before()
    if arguments[0] == "-m":
        sys.argv = list(arguments[1:])
        sys.modules.pop(arguments[1], None)  # runpy warns of a module that is imported already
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = list(arguments)
        runpy.run_path(arguments[0], run_name="__main__")
