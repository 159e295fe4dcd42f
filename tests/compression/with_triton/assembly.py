"""Compiles the product's launches for a GPU that is absent, and prints each kernel's name and assembly as JSON.

    python -m tests.compression.with_triton.assembly sm_80

It needs a process of its own, because Triton decides at its import whether it interprets.
"""

import json
import sys
from itertools import product
from types import SimpleNamespace

import torch
import triton
from triton.backends.compiler import GPUTarget

from disttrain.compression.base import Recurrence
from disttrain.compression.exact import code, launches as exact_launches
from disttrain.compression.row_column import launches
from disttrain.compression.row_column.geometry import TILE_WIDTHS, Geometry
from disttrain.compression.row_column.scattered import ScatteredRows
from tests.compression.changes import coded_by
from tests.compression.fused import gpu_for_kernels

TARGETS = {"sm_75": ("cuda", 75, 32), "sm_80": ("cuda", 80, 32), "sm_90": ("cuda", 90, 32), "gfx942": ("hip", "gfx942", 64)}
DTYPES = {1: torch.float32, 2: torch.float16, 3: torch.bfloat16, 4: torch.float32}
USUAL = [torch.bfloat16, torch.float32]
EXACT_DTYPES = dict(zip(TARGETS, [[torch.uint8], USUAL, USUAL, [torch.bfloat16]], strict=True))


def launch_all(geometry, dtype, senders):
    g = torch.zeros(senders + geometry.row_blocks * geometry.row_block_entries, dtype=dtype, device="cuda")[senders:]
    rows = ScatteredRows([g], torch.arange(geometry.row_blocks * geometry.height).int().cuda(), geometry.columns)
    states = {"error": g.float()}
    launches.encode(g, geometry, Recurrence(1, 1), states, states)
    payloads = launches.encode_rows(rows, geometry)
    launches.decode_rows_(rows, payloads.expand(1, senders, -1), geometry)
    launches.copy_rows(rows, g.float(), to_tiles=False)


def launch_the_exact_code(dtype, length):
    rows = torch.zeros(2, length, dtype=dtype, device="cuda")
    with coded_by(exact_launches):
        message = code.encode(*rows, code.measure(*rows).table, size=length + 2)
        code.decode_(rows, message, [0, len(message)])


def main(name):
    """A target gets all bits, widths and dtypes, and the four targets together get every pair of bits and width."""
    target = GPUTarget(*TARGETS[name])
    driver = SimpleNamespace(get_current_device=lambda: 0, get_current_stream=lambda _: 0, get_current_target=lambda: target)
    triton.runtime.driver.set_active(driver)
    compiled = {}
    run = triton.JITFunction.run

    def only_compile(function, **arguments):
        kernel = run(function, **(arguments | {"warmup": True}))
        assert kernel.asm.get("cubin") or kernel.asm["hsaco"]
        package = function.fn.__module__.split(".")[-2]
        compiled[kernel.hash] = f"{package}.{kernel.name}", kernel.asm.get("ptx") or kernel.asm["amdgcn"]

    triton.JITFunction.run = only_compile
    with gpu_for_kernels():
        for bits, dtype in DTYPES.items():
            width = TILE_WIDTHS[(bits + list(TARGETS).index(name)) % len(TILE_WIDTHS)]
            launch_all(Geometry.of_tiles(1, 8, width, bits), dtype, senders=1)
            launch_all(Geometry.of_tiles(16, 32, width, bits), dtype, senders=16)
        for dtype, length in product(EXACT_DTYPES[name], (1, 16)):
            launch_the_exact_code(dtype, length)
    print(json.dumps(list(compiled.values())))


if __name__ == "__main__":
    main(sys.argv[1])
