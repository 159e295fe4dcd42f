"""Runs each check in processes of its own, so that a crash or a hang fails only that check."""

import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from typing import Literal, NamedTuple

import psutil

import disttrain
from disttrain.cli.emulation.hosts import ImitatedHosts, visible_gpus
from disttrain.cli.selftest.checks import Check
from disttrain.worlds.process.key_value_stores import serve_store
from disttrain.worlds.process.network import loopback
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import has_nccl

DOCTORS_CHECKS = "disttrain.cli.selftest.checks:CHECKS"
TIMEOUT_SECONDS = 220.0
LAST_LINES = 12
"""The number of lines that the report shows of a failed worker's stderr."""


class CheckResult(NamedTuple):
    name: str
    verdict: Literal["ok", "FAILED", "left out"]
    seconds: float
    text: str

    def __str__(self) -> str:
        first, *more = self.text.splitlines() or [""]
        return "\n".join([f"{self.name:<11}{self.verdict:<9}{self.seconds:4.0f} s  {first}", *(f"    {each}" for each in more)])


def result_of(name: str, device: str, table: str = DOCTORS_CHECKS, last_lines: int = LAST_LINES) -> CheckResult:
    """Runs the check ``name`` of a ``table``, which each worker imports."""
    check: Check = resolve_name(table)[name]
    if missing := [package for package in check.packages if find_spec(package) is None]:
        return CheckResult(name, "left out", 0.0, f"it needs {' and '.join(missing)}")
    if (check.needs_a_gpu and device != "cuda") or (device == "cuda" and check.workers > 1 and not has_nccl()):
        return CheckResult(name, "left out", 0.0, "it needs a GPU, and nccl")
    command = [sys.executable, "-m", "disttrain.cli.selftest", table, name, device]
    if check.command is not None:
        command = [sys.executable, "-m", "disttrain", "attach", *check.command, *command]
    gpus = visible_gpus() if device == "cuda" else ("",)  # workers on CPUs get the variables of those that share a GPU
    hosts = ImitatedHosts(check.workers, check.hosts, gpus)
    start = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="disttrain-") as temporary:
        folder = Path(temporary)
        codes = _run_workers(command, hosts, folder)
        failed = [rank for rank, code in enumerate(codes) if code]
        if all(code == 0 for code in codes):
            return CheckResult(name, "ok", time.perf_counter() - start, _last_lines(folder / "0.out", 1))
        how = f"worker {failed[0]} ended with code {codes[failed[0]]}" if failed else f"no end within {TIMEOUT_SECONDS:.0f} s"
        stderr_tail = _last_lines(folder / f"{failed[0] if failed else codes.index(None)}.err", last_lines)
        return CheckResult(name, "FAILED", time.perf_counter() - start, f"{how}\n{stderr_tail}".strip())


def _run_workers(command: list[str], hosts: ImitatedHosts, folder: Path) -> list[int | None]:
    """Runs a check's workers until all have ended, one has failed, or the time is up. Returns the exit codes; None if killed."""
    store, processes = serve_store(one_host=True), []  # torch's key-value store, for the rendezvous
    search_path = [os.environ.get("PYTHONPATH"), str(Path(disttrain.__file__).parents[1])]  # it may not be installed
    common = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, search_path)), "OMP_NUM_THREADS": "1"}
    try:
        for rank in range(hosts.workers):
            variables = {}
            if hosts.workers > 1:
                variables = RankInfo(rank, hosts.workers).variables("127.0.0.1", store.port)
                variables |= hosts.variables(rank, loopback() or "lo")
            with (folder / f"{rank}.out").open("w") as out, (folder / f"{rank}.err").open("w") as err:
                options = {"cwd": folder, "env": common | variables, "stdin": subprocess.DEVNULL, "stdout": out, "stderr": err}
                processes.append(subprocess.Popen(command, **options))  # type: ignore[call-overload]
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while None in (codes := [each.poll() for each in processes]) and not any(codes) and time.monotonic() < deadline:
            time.sleep(0.1)
        return codes
    finally:
        _kill(processes)


def _kill(processes: list[subprocess.Popen[bytes]]) -> None:
    """Also kills their children, because a program under the command is one."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            for child in psutil.Process(process.pid).children(recursive=True) if process.poll() is None else ():
                child.kill()
        process.kill()
        process.wait()


def _last_lines(path: Path, number: int) -> str:
    """Returns a file's last lines. The user's home folder is replaced by ``~``, because the report may become public."""
    lines = path.read_text(errors="replace").strip().splitlines()[-number:]
    return "\n".join(lines).replace(f"{Path.home()}{os.sep}", f"~{os.sep}")
