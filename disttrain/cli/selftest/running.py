"""Runs each check in processes of its own, so that a crash or a hang fails only that check, and prints the report."""

import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Literal, NamedTuple

import torch

from disttrain import __version__
from disttrain.cli.selftest.checks import CHECKS, Check
from disttrain.cli.selftest.hosts import FEWEST_WORKERS
from disttrain.core.errors import UserError, install_hint
from disttrain.core.log import write_line
from disttrain.worlds.process.key_value_stores import serve_store
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import DONE, FAILED
from disttrain.worlds.process.start import has_nccl, num_gpus

TIMEOUT_SECONDS = 180.0
LAST_LINES = 12
"""The number of lines that the report shows of a failed worker's stderr."""
PACKAGES = ("transformers", "accelerate", "peft", "trl", "bitsandbytes")


class CheckResult(NamedTuple):
    name: str
    verdict: Literal["ok", "FAILED", "left out"]
    seconds: float
    text: str

    def __str__(self) -> str:
        first, *more = self.text.splitlines() or [""]
        return "\n".join([f"{self.name:<11}{self.verdict:<9}{self.seconds:4.0f} s  {first}", *(f"    {each}" for each in more)])


def self_test(as_json: bool, device: str = "cuda", checks: Mapping[str, Check] = CHECKS) -> int:
    """Prints a block for a bug report; returns 0 if no check has failed. ``device="cpu"`` tests the checks without a GPU."""
    if RankInfo.from_environment().world_size > 1:
        raise UserError("doctor --gpu starts its own workers: run it without a launcher")
    if device == "cuda" and not num_gpus():
        raise UserError("doctor --gpu needs a GPU with CUDA, and torch can use none here: `disttrain doctor` says why")
    machine, results = dict(_machine(device)), []
    if not as_json:
        write_line("This takes a few minutes. For a bug report, paste the whole block.\n\n```")
        write_line("".join(f"{name:<11}{text}\n" for name, text in machine.items()))
    for name, check in checks.items():
        results.append(_result(name, check, device))
        if not as_json:
            write_line(str(results[-1]))
    failed = [each.name for each in results if each.verdict == "FAILED"]
    if as_json:
        write_line(json.dumps({"passed": not failed, "machine": machine, "checks": [each._asdict() for each in results]}))
    else:
        write_line("```\n\n" + (f"failed: {', '.join(failed)}" if failed else "no check has failed"))
    return FAILED if failed else DONE


def _machine(device: str) -> Iterator[tuple[str, str]]:
    yield "disttrain", f"{__version__}, Python {platform.python_version()}, {platform.platform()}"
    yield "torch", f"{torch.__version__}, CUDA {torch.version.cuda}, {'with' if has_nccl() else 'without'} nccl"
    for index in range(num_gpus() if device == "cuda" else 0):
        gpu = torch.cuda.get_device_properties(index)
        yield f"gpu {index}", f"{gpu.name}, capability {gpu.major}.{gpu.minor}, {gpu.total_memory / 2**30:.0f} GiB"
    installed = []
    for package in PACKAGES:
        with suppress(PackageNotFoundError):
            installed.append(f"{package} {version(package)}")
    yield "packages", ", ".join(installed) or "none of Hugging Face"


def _result(name: str, check: Check, device: str) -> CheckResult:
    if missing := [package for package in check.packages if find_spec(package) is None]:
        return CheckResult(name, "left out", 0.0, f"it needs {missing[0]}: {install_hint('hf')}")
    if check.imitates_hosts and device == "cuda":
        check = check._replace(workers=check.workers if num_gpus() >= check.workers else FEWEST_WORKERS, needs_nccl=True)
    if check.needs_nccl and (device != "cuda" or num_gpus() < check.workers or not has_nccl()):
        return CheckResult(name, "left out", 0.0, f"it needs {check.workers} GPUs, and nccl")
    if check.shards and device == "cuda":
        if not has_nccl():
            return CheckResult(name, "left out", 0.0, "it needs nccl")
        check = check._replace(workers=min(check.workers, num_gpus()))
    start = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="disttrain-") as temporary:
        folder = Path(temporary)
        codes = _run_workers(name, check.workers, device, folder)
        failed = [rank for rank, code in enumerate(codes) if code]
        if all(code == 0 for code in codes):
            return CheckResult(name, "ok", time.perf_counter() - start, _last_lines(folder / "0.out", 1))
        how = f"worker {failed[0]} ended with code {codes[failed[0]]}" if failed else f"no end within {TIMEOUT_SECONDS:.0f} s"
        stderr_tail = _last_lines(folder / f"{failed[0] if failed else codes.index(None)}.err", LAST_LINES)
        return CheckResult(name, "FAILED", time.perf_counter() - start, f"{how}\n{stderr_tail}".strip())


def _run_workers(name: str, workers: int, device: str, folder: Path) -> list[int | None]:
    """Runs a check's workers until all have ended, one has failed, or the time is up. Returns the exit codes; None if killed."""
    store, processes = serve_store(one_host=True), []  # torch's key-value store, for the rendezvous
    try:
        for rank in range(workers):
            variables = RankInfo(rank, workers, rank, workers).variables("127.0.0.1", store.port) if workers > 1 else {}
            with (folder / f"{rank}.out").open("w") as out, (folder / f"{rank}.err").open("w") as err:
                command = [sys.executable, "-m", "disttrain.cli.selftest", name, device]
                processes.append(subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=out, stderr=err))
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while None in (codes := [each.poll() for each in processes]) and not any(codes) and time.monotonic() < deadline:
            time.sleep(0.1)
        return codes
    finally:
        for process in processes:
            process.kill()
            process.wait()


def _last_lines(path: Path, number: int) -> str:
    """Returns a file's last lines. The user's home folder is replaced by ``~``, because the report may become public."""
    lines = path.read_text(errors="replace").strip().splitlines()[-number:]
    return "\n".join(lines).replace(f"{Path.home()}{os.sep}", f"~{os.sep}")
