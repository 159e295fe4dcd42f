"""Runs a Python command line in processes from a fork server. It imports no disttrain, so it serves every release."""

import os
import runpy
import signal
import socket
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist

SECONDS = 180


def python(server, folder, arguments, workers=0, before=None, hosts=1):
    """``python ARGUMENTS`` in ``folder``, alone or as workers of torchrun. Returns the worst exit code, and the output.

    The workers are divided evenly among imitated ``hosts``.
    """
    listening = socket.create_server(("127.0.0.1", 0))
    port = listening.getsockname()[1]
    store = dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False, master_listen_fd=listening.detach())
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "TORCHELASTIC_USE_AGENT_STORE": True}
    per_host = workers // hosts
    common |= {"WORLD_SIZE": workers, "LOCAL_WORLD_SIZE": per_host}
    if hosts > 1:
        common["GLOO_SOCKET_IFNAME"] = "lo"
    environments = [common | {"RANK": rank, "LOCAL_RANK": rank % per_host} for rank in range(workers)] or [{}]
    with tempfile.NamedTemporaryFile() as output:
        processes = [server.Process(target=_run, args=(folder, arguments, each, output.name, before)) for each in environments]
        try:
            for process in processes:
                process.start()
            _wait(processes)
        finally:
            for process in processes:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.join()
        del store
        return max((each.exitcode for each in processes), key=lambda code: (code > 0, abs(code))), Path(output.name).read_text()


def succeed(*arguments, **named):
    code, output = python(*arguments, **named)
    assert code == 0, f"exit code {code}:\n{output}"
    return output


def _wait(processes):
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline and (alive := [each for each in processes if each.is_alive()]):
        alive[0].join(0.1)
        if any(each.exitcode for each in processes):
            deadline = min(deadline, time.monotonic() + 5)


def _run(folder, arguments, environment, output, before):
    os.setsid()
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
