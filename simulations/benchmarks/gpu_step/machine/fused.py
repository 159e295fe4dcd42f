"""Stands in for Triton: turns each launch of the product's fused kernels into an entry of the trace.

A kernel takes the time that `gpu_costs.py` has for its entries, or that of its bytes if that is longer.

The kernels' check at the start is left out, because tensors have no values here. Rows of padding count like other rows, and the
sanitizer takes a kernel to touch all of a tensor of which it touches some rows.
"""

import os
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.kernels import Cost, launch_kernel
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.tensors import with_data

WRITTEN_FOR_WEIGHTS = ("sizes", "message", "rows", "errors")
WRITTEN = {"encode": ("payloads", "new_error", "new_estimate"), "decode": ("out",), "copy": ("target",)}
READ_TWICE = ("g", "table", "error", "estimate")
"""The encoder passes over these twice. The tiles that a GPU codes at a time need not fit into its cache."""


def install(has_triton: bool) -> None:
    os.environ["DISTTRAIN_TRITON"] = "0"  # a Triton that this machine has must never see the imitated GPU
    if not has_triton:
        return
    try:
        from disttrain.compression.row_column import launches, on_gpu, start_check
    except ImportError:
        raise ValueError("the product of this checkout has no fused kernels: remove kernels") from None
    on_gpu.why_unavailable = lambda: None
    start_check.check_kernels = lambda *_: None
    launches.run = _run
    if Path(launches.__file__).parents[1].joinpath("exact").is_dir():
        from disttrain.compression.exact import backends, code, launches as exact_launches

        code.why_unavailable = lambda: None
        backends.check_kernels = lambda *_: None
        exact_launches.run = _run_for_weights


def _run(launch: Any) -> None:
    from disttrain.compression.row_column.launches import address_list
    from disttrain.compression.row_column.scattered import ScatteredRows

    read: list[Tensor] = []
    written: list[Tensor] = []
    num_bytes = 0
    for name, argument in launch.arguments.items():
        accessed = written if name in WRITTEN[launch.kernel] else read
        if isinstance(argument, ScatteredRows):
            read.append(address_list(argument))
            accessed += argument.tensors
            num_bytes += _passes(launch, name) * argument.table.numel() * argument.width * argument.tensors[0].element_size()
        elif isinstance(argument, Tensor):
            accessed.append(argument)
            num_bytes += _passes(launch, name) * argument.nbytes
    _launch(launch.kernel, num_bytes, _computing_seconds(launch), read, written)


def _computing_seconds(launch: Any) -> float:
    from disttrain.compression.row_column.launches import BLOCK_ROWS

    arguments = launch.arguments
    rows = arguments["height"] if launch.kernel == "encode" else BLOCK_ROWS
    itemsize = getattr(torch, arguments.get("DTYPE") or arguments["SOURCE_DTYPE"]).itemsize
    pairs_of_senders = arguments.get("num_senders", 2) / 2
    entries = launch.num_programs * rows * arguments["WIDTH"]
    return entries * pairs_of_senders * COSTS.FUSED_SECONDS[f"{launch.kernel} gradients", itemsize]


def _run_for_weights(kernel: str, num_programs: int, form: Any, **arguments: Any) -> None:
    """The decoder skips the row of its own process, and reads and writes the others."""
    tensors = {name: each for name, each in arguments.items() if isinstance(each, Tensor)}
    written = [each for name, each in tensors.items() if name in WRITTEN_FOR_WEIGHTS]
    num_bytes = sum(each.nbytes for each in tensors.values())
    entries = arguments["entries"]
    if "rows" in tensors:
        entries *= len(tensors["rows"]) - 1
        num_bytes += tensors["rows"].nbytes - 2 * tensors["rows"][0].nbytes
    computing = entries * COSTS.FUSED_SECONDS[f"{kernel} weights", max(2, form.bits // 8)]
    _launch(f"{kernel} of weights", num_bytes, computing, list(tensors.values()), written)


def _launch(kernel: str, num_bytes: int, computing_seconds: float, read: list[Tensor], written: list[Tensor]) -> None:
    seconds = COSTS.KERNEL_SECONDS + max(computing_seconds, num_bytes / COSTS.MEMORY_BYTES_PER_SECOND)
    RECORDER.work(COSTS.FUSED_LAUNCH_SECONDS - COSTS.LAUNCH_SECONDS)  # the recorder adds CUDA's own part
    with torch.cuda.device(written[0].device):
        launch_kernel(f"triton {kernel}", Cost(1, num_bytes, seconds), read, written)
    for tensor in written:
        with_data(tensor)


def _passes(launch: Any, name: str) -> int:
    if launch.kernel == "encode" and name in READ_TWICE:
        return 2
    return 2 if name == "out" and not launch.arguments["clears"] else 1
