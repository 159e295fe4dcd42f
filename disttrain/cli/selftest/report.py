"""Runs all checks, as many at a time as the machine has room for, and prints a block to share."""

import json
import platform
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pkgutil import resolve_name

import psutil
import torch

from disttrain import __version__
from disttrain.cli.selftest import speeds
from disttrain.cli.selftest.running import DOCTORS_CHECKS, result_of
from disttrain.compression.row_column.on_gpu import summary_of, why_unavailable
from disttrain.core.errors import UserError
from disttrain.core.log import write_line
from disttrain.optim import COSMOSConfig
from disttrain.optim.precision import ChosenDtype
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import DONE, FAILED
from disttrain.worlds.process.start import available_cores, has_nccl, num_gpus

PACKAGES = ("triton", "deepspeed", "transformers", "accelerate", "peft", "trl", "bitsandbytes")
CORES_OF_A_CHECK = 2
BYTES_OF_A_CHECK = 6e9
"""About the most that the workers of one check take, of the host's memory and of a GPU's."""
TIMED_ENTRIES, TIMED_MODEL = 2**26, "135m"


def self_test(as_json: bool, device: str = "cuda", table: str = DOCTORS_CHECKS) -> int:
    """Prints a block for a bug report; returns 0 if no check has failed. ``device="cpu"`` tests the checks without a GPU."""
    if RankInfo.from_environment().world_size > 1:
        raise UserError("doctor --gpu starts its own workers: run it without a launcher")
    if device == "cuda" and not num_gpus():
        raise UserError("doctor --gpu needs a GPU with CUDA, and torch can use none here: `disttrain doctor` says why")
    show = (lambda _: None) if as_json else write_line
    show("This takes a few minutes. Please share the whole block, also if all is well.\n\n```")
    results = []
    with ThreadPoolExecutor(_checks_at_a_time(device)) as threads:
        for result in threads.map(partial(result_of, device=device, table=table), resolve_name(table)):
            results.append(result)
            show(str(result))
    machine = dict(_machine(device))
    times = dict(_speeds(torch.device("cuda", 0))) if device == "cuda" else {}
    show("".join(f"\n{name:<18}{text}" for name, text in (machine | times).items()))
    failed = [each.name for each in results if each.verdict == "FAILED"]
    show("```\n\n" + (f"failed: {', '.join(failed)}" if failed else "no check has failed"))
    if as_json:
        checks = [each._asdict() for each in results]
        write_line(json.dumps({"passed": not failed, "machine": machine, "checks": checks, "speeds": times}))
    return FAILED if failed else DONE


def _checks_at_a_time(device: str) -> int:
    free = psutil.virtual_memory().available
    if device == "cuda":
        free = min(free, torch.cuda.mem_get_info(0)[0])
    return max(1, min(available_cores() // CORES_OF_A_CHECK, int(free / BYTES_OF_A_CHECK)))


def _machine(device: str) -> Iterator[tuple[str, str]]:
    for index in range(num_gpus() if device == "cuda" else 0):
        gpu = torch.cuda.get_device_properties(index)
        yield f"gpu {index}", f"{gpu.name}, capability {gpu.major}.{gpu.minor}, {gpu.total_memory / 2**30:.0f} GiB"
    yield "disttrain", f"{__version__}, Python {platform.python_version()}, {platform.platform()}"
    yield "torch", f"{torch.__version__}, CUDA {torch.version.cuda}, nccl {nccl_version()}"
    installed = []
    for package in PACKAGES:
        with suppress(PackageNotFoundError):
            installed.append(f"{package} {version(package)}")
    yield "packages", ", ".join(installed) or "none of those that matter here"


def nccl_version() -> str:
    return ".".join(map(str, torch.cuda.nccl.version())) if has_nccl() else "none"


def _speeds(device: torch.device) -> Iterator[tuple[str, str]]:
    """The checks have told of any fault already, so one that recurs here only costs its lines."""
    for name, lines in {"kernels": _kernel_speeds, "cosmos": _optimizer_speed}.items():
        try:
            yield from lines(device)
        except Exception as error:
            yield name, f"not timed ({summary_of(error)})"


def _kernel_speeds(device: torch.device) -> Iterator[tuple[str, str]]:
    if reason := why_unavailable():
        yield "kernels", f"not timed: {reason}"
        return
    for name, seconds, copying in speeds.kernel_speeds(device, TIMED_ENTRIES, torch.bfloat16):
        yield name, f"{1e3 * seconds:5.1f} ms for a billion entries in bfloat16: {seconds / copying:.1f} times a plain copy"


def _optimizer_speed(device: torch.device) -> Iterator[tuple[str, str]]:
    matrices = speeds.matrices_with_gradients(speeds.LLAMAS[TIMED_MODEL].matrices, device)
    adamw = speeds.seconds_of(speeds.fused_adamw(matrices).step, device)
    config = COSMOSConfig.model_validate({"ns_dtype": ChosenDtype.on(device).dtype})
    cosmos = speeds.seconds_of(speeds.inside_adamw(config, matrices).step, device)
    weights = sum(each.numel() for each in matrices)
    yield "cosmos", f"{1e3 * cosmos:5.1f} ms for a step of {weights / 1e6:.0f} M weights, where AdamW takes {1e3 * adamw:.1f} ms"
