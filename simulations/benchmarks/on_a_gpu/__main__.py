"""Measures on one real GPU, and appends the figures to the package's table. Each part takes at most eight minutes.

    python -m simulations.benchmarks.on_a_gpu kernels optimizers
    sudo python -m simulations.benchmarks.on_a_gpu steps-135m
    sudo python -m simulations.benchmarks.on_a_gpu steps-1b

The steps run under `disttrain emulate`, so they need root. They also need transformers, and for ZeRO-3 DeepSpeed. Both emulated
hosts compute on the one GPU, in turns. So only the ratio of two steps means anything, and real hosts would give a higher one.
"""

import argparse
import csv
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import date
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import torch

import disttrain
from disttrain.cli.selftest import speeds
from disttrain.cli.selftest.report import nccl_version
from disttrain.compression.base import Recurrence
from disttrain.compression.row_column import launches
from disttrain.compression.row_column.geometry import Geometry
from disttrain.optim import COSMOS, SOAP, COSMOSConfig, Muon, MuonConfig
from disttrain.strategies.auto.gpu_costs import MEASUREMENTS
from simulations.shared.places import ROOT

PROGRAM = Path(__file__).with_name("program.py")
GPU = torch.device("cuda", 0)
ENTRIES = 2**28
LAUNCHES = 200
LINK = "10gbit"
PEERS = {"full": "FSDP2", "zero3": "ZeRO-3", "ddp": "DDP's bf16 hook"}
OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "COSMOS inside AdamW": partial(speeds.inside_adamw, COSMOSConfig(ns_dtype="bfloat16")),
    "COSMOS": COSMOS,
    "Muon inside AdamW": partial(speeds.inside_adamw, MuonConfig(ns_dtype="bfloat16")),
    "Muon": Muon,
    "torch's Muon": lambda matrices: torch.optim.Muon(matrices),
    "SOAP": SOAP,
}


class Figure(NamedTuple):
    case: str
    seconds: float
    peer: str
    peers_seconds: float
    remark: str = ""


def kernels() -> Iterator[Figure]:
    """The kernels' times are those for a billion entries."""
    for dtype in (torch.bfloat16, torch.float32):
        for name, seconds, copying in speeds.kernel_speeds(GPU, ENTRIES, dtype):
            yield Figure(f"{name} {str(dtype).removeprefix('torch.')}", seconds, "a copy", copying)
    tile = Geometry.of_tiles(1, 8, 32, bits=4)
    gradients = torch.randn(tile.row_block_entries, device=GPU)
    payloads = launches.encode(gradients, tile, Recurrence(), {}, {})[None]
    launch = speeds.seconds_of(partial(launches.add_decoded_, gradients, payloads, [1.0], tile, clears=True), GPU, LAUNCHES)
    yield Figure("launch", launch, "torch's", speeds.seconds_of(gradients.neg_, GPU, LAUNCHES))


def optimizers() -> Iterator[Figure]:
    """Steps a model's hidden matrices, in float32."""
    for model, llama in speeds.LLAMAS.items():
        matrices = speeds.matrices_with_gradients(llama.matrices, GPU)
        adamw = speeds.seconds_of(speeds.fused_adamw(matrices).step, GPU)
        for name, build in OPTIMIZERS.items():
            if name != "SOAP" or model == "135m":  # its eigenvectors would take minutes
                yield Figure(f"{name} {model}", speeds.seconds_of(build(matrices).step, GPU), "fused AdamW", adamw)


def steps(model: str, *program_options: str) -> Iterator[Figure]:
    layouts = [name for name in PEERS if name != "zero3" or find_spec("deepspeed")]
    options = ["--shape", json.dumps(speeds.LLAMAS[model]), *program_options, "--layouts", *layouts]
    ours = _emulated(["attach", "strategy.name=quantized"], options)
    torchs = _emulated([], [*options, "silent", "--steps", "3"])
    if "silent" in torchs:
        yield Figure(f"no exchange {model}", torchs["silent"]["seconds"], "", 0.0)
    for layout in (each for each in layouts if each in ours and each in torchs):
        own, peers = ours[layout], torchs[layout]
        remark = f"{own['bits']:.2f} bits beside {peers['bits']:.1f}; {own['gigabytes']:.1f} GB beside {peers['gigabytes']:.1f}"
        yield Figure(f"{layout} {model} {LINK}", own["seconds"], PEERS[layout], peers["seconds"], remark)
    if len(ours) < len(layouts) or "silent" not in torchs:
        sys.exit("a layout has failed, as shown above, so its row is missing")


def _emulated(before: list[str], options: list[str]) -> dict[str, dict[str, float]]:
    """Runs the program on two hosts, and returns the results of the layouts that it has finished."""
    command = [sys.executable, "-m", "disttrain"]
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, "results.json")
        network = ["--workers", "2", "--bandwidth", LINK]
        emulate = [*command, "emulate", str(PROGRAM), *network, "--", *options, "--out", str(results)]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))}
        subprocess.run([*command, *before, *emulate] if before else emulate, cwd=folder, env=environment, stdout=sys.stderr)
        return json.loads(results.read_text()) if results.exists() else {}


PARTS: dict[str, Callable[[], Iterator[Figure]]] = {
    "kernels": kernels,
    "optimizers": optimizers,
    "steps-135m": partial(steps, "135m", "--rows", "8", "--length", "1024", "--lr", "3e-4"),
    "steps-1b": partial(steps, "1b", "--rows", "4", "--length", "2048", "--lr", "2e-5"),
}


def append(table: Path, part: str, figure: Figure) -> None:
    row = {
        "date": date.today(),
        "card": torch.cuda.get_device_name(GPU),
        "disttrain": disttrain.__version__,
        "torch": torch.__version__,
        "triton": version("triton"),
        "nccl": nccl_version(),
        "part": part,
        "case": figure.case,
        "ms": f"{1e3 * figure.seconds:.4g}",
        "peer": figure.peer,
        "peers_ms": f"{1e3 * figure.peers_seconds:.4g}" if figure.peer else "",
        "remark": figure.remark,
    }
    with table.open("a", newline="") as file:
        writer = csv.DictWriter(file, row, lineterminator="\n")
        if not file.tell():
            writer.writeheader()
        writer.writerow(row)
    print(f"{figure.case:<32}{row['ms']:>8} ms  {figure.peer:<16}{row['peers_ms']:>8}  {figure.remark}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=PARTS)
    parser.add_argument("--table", type=Path, default=MEASUREMENTS)
    options = parser.parse_args()
    if not torch.cuda.is_available():
        parser.error("this benchmark needs a GPU with CUDA, and torch finds none: `disttrain doctor` says why")
    for part in options.parts:
        start = time.monotonic()
        for figure in PARTS[part]():
            append(options.table, part, figure)
        torch.cuda.empty_cache()
        print(f"{part} took {time.monotonic() - start:.0f} s")


if __name__ == "__main__":
    main()
