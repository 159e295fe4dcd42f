"""The processor time that `disttrain attach` adds before a program's first step, as a ratio to the start without it.

    python -m simulations.benchmarks.attach_start [--repeats 5]

Two workers train a small model under torchrun. After its first step, worker 0 adds up the processor time of itself, of its C
compiler, and of the processes above it: torchrun, and the command with its helper. The first start under `attach` has an empty
cache. Later ones take turns with starts without disttrain, and the table has their medians.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

PROGRAM = """
import json, sys
import torch
from torch import nn

torch.distributed.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(256, 1024), nn.GELU(), nn.Linear(1024, 256)))
optimizer = torch.optim.AdamW(model.parameters())
model(torch.randn(64, 256)).square().mean().backward()
optimizer.step()
if torch.distributed.get_rank() == 0:
    import psutil

    seconds = lambda process: sum(process.cpu_times()[:4])  # its own, and those of its children that have ended
    worker = psutil.Process()
    torchrun = worker.parent()
    command = torchrun.parent()
    ours = [] if command.pid == int(sys.argv[1]) else [command, *(each for each in command.children() if each != torchrun)]
    print(json.dumps({"the command": sum(map(seconds, ours)), "torchrun": seconds(torchrun), "a worker": seconds(worker)}))
torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""
ATTACH = [sys.executable, "-m", "disttrain", "attach", "strategy.name=quantized"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]


def start(before: list[str], folder: str) -> dict[str, float]:
    """Runs the program once, and returns the processor seconds by process."""
    command = [*before, *TORCHRUN, "train.py", str(os.getpid())]
    variables = os.environ | {"XDG_CACHE_HOME": f"{folder}/cache", "OMP_NUM_THREADS": "1"}
    output = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=True).stdout
    return json.loads(output)


def medians(starts: list[dict[str, float]]) -> dict[str, float]:
    return {process: median(each[process] for each in starts) for process in starts[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=5)
    repeats = parser.parse_args().repeats
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(PROGRAM)
        first = start(ATTACH, folder)
        pairs = [(start([], folder), start(ATTACH, folder)) for _ in range(repeats)]
    bare = medians([pair[0] for pair in pairs])
    rows = {"without disttrain": bare, "the first start": first, "later starts": medians([pair[1] for pair in pairs])}
    print(f"| processor seconds | {' | '.join(bare)} | added, as a ratio |\n{'| --- ' * (len(bare) + 2)}|")
    for name, row in rows.items():
        cells = " | ".join(f"{seconds:.2f}" for seconds in row.values())
        print(f"| {name} | {cells} | {sum(row.values()) / sum(bare.values()) - 1:.2f} |")


if __name__ == "__main__":
    main()
