"""Stands in for Triton: turns each launch of the product's fused kernels into an entry of the trace.

The kernels' check at the start is left out, because tensors have no values here. Rows of padding count like other rows, and the
sanitizer takes a kernel to touch all of a tensor of which it touches some rows.
"""

import os
from typing import Any

import torch
from torch import Tensor

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.kernels import Cost, launch_kernel
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.tensors import with_data

HOST_SECONDS = 30e-6
"""The host's time for a launch through Triton. An assumption."""
BANDWIDTH_SHARE = 0.5
"""The share of the memory's bandwidth that the kernels reach. An assumption."""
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
    seconds = COSTS.KERNEL_SECONDS + num_bytes / (BANDWIDTH_SHARE * COSTS.MEMORY_BYTES_PER_SECOND)
    RECORDER.work(HOST_SECONDS - COSTS.LAUNCH_SECONDS)  # the recorder adds CUDA's own part
    with torch.cuda.device(launch.device):
        launch_kernel(f"triton {launch.kernel}", Cost(1, num_bytes, seconds), read, written)
    for tensor in written:
        with_data(tensor)


def _passes(launch: Any, name: str) -> int:
    if launch.kernel == "encode" and name in READ_TWICE:
        return 2
    return 2 if name == "out" and not launch.arguments["clears"] else 1
