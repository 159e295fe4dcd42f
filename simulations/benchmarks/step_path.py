"""Counts how much of disttrain a reader must follow for one steady step of an unedited program under `disttrain attach`.

    python -m simulations.benchmarks.step_path [--per-host 1] [--calls]

Two hosts on this machine train a small model with `quantized`, under DDP and in a full shard. After some steps, the first process
traces one step in all its threads. The script prints the files of disttrain whose code has run, and the longest chain of
disttrain's functions on one stack. Comprehensions and generator expressions are no calls. `--calls` prints all calls as a tree.
"""

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import disttrain

PACKAGE = f"{Path(disttrain.__file__).parent}{os.sep}"
LAYOUTS = ("ddp", "full_shard")
WIDTH = 1536
"""Three such layers fill several messages."""
FIRST_STEPS = 6
"""Steps in which the program sets itself up, proves its route, and lays out DDP's buckets."""
WATCHDOG = "worlds/process/waiting.py"
"""Its thread wakes by the clock, and is no part of a step."""
NO_CALLS = ("<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>")


class StepPath(NamedTuple):
    """The ``files`` that a step has run, and each distinct chain of calls, from the outermost function inwards."""

    files: list[str]
    chains: list[list[str]]

    @property
    def deepest(self) -> list[str]:
        return max(self.chains, key=len)


class Tracer:
    """Must be built before the threads that it is to see."""

    is_on = False

    def __init__(self) -> None:
        self.chains: dict[tuple[str, ...], None] = {}
        threading.setprofile(self.note)

    def note(self, frame: FrameType | None, event: str, _: Any) -> None:
        if not (self.is_on and event == "call" and frame is not None and frame.f_code.co_filename.startswith(PACKAGE)):
            return
        chain = []
        while frame is not None:
            code = frame.f_code
            if code.co_filename.startswith(PACKAGE) and code.co_name not in NO_CALLS:
                chain.append(f"{code.co_filename.removeprefix(PACKAGE)}: {code.co_qualname}")
            frame = frame.f_back
        if not (chain and chain[-1].startswith(WATCHDOG)):
            self.chains[tuple(reversed(chain))] = None


def train(layout: str, results: Path) -> None:
    """The program. It calls nothing of disttrain."""
    import torch
    import torch.distributed as dist
    from torch import nn
    from torch.distributed.fsdp import fully_shard

    tracer = Tracer()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model: nn.Module = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU()) for _ in range(3)))
    if layout == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        for block in [*model.children(), model]:
            fully_shard(block)
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(FIRST_STEPS + 1):
        if step == FIRST_STEPS:
            tracer.is_on = True
            sys.setprofile(tracer.note)
        optimizer.zero_grad()
        model(torch.randn(8, WIDTH)).square().mean().backward()
        optimizer.step()
    tracer.is_on = False
    sys.setprofile(None)
    if dist.get_rank() == 0:
        results.write_text(json.dumps(list(tracer.chains)))
    dist.barrier()
    dist.destroy_process_group()


def path_of(layout: str, per_host: int = 1) -> StepPath:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, "chains.json")
        command = [sys.executable, "-m", "disttrain", "attach", sys.executable, "-m", "torch.distributed.run", "--nnodes=2"]
        command += [f"--nproc-per-node={per_host}", "--master-addr=127.0.0.1", f"--master-port={port}"]
        program = [__file__, "--train", layout, str(results)]
        hosts = [
            subprocess.Popen(
                [*command, f"--node-rank={host}", *program], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
            for host in range(2)
        ]
        for host in hosts:
            output, _ = host.communicate()
            if host.returncode:
                raise RuntimeError(output)
        chains = json.loads(results.read_text())
    return StepPath(sorted({call.partition(":")[0] for chain in chains for call in chain}), chains)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--per-host", type=int, default=1, help="the processes of each host")
    parser.add_argument("--calls", action="store_true", help="print all calls as a tree")
    parser.add_argument("--train", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train:
        train(options.train[0], Path(options.train[1]))
        return
    for layout in LAYOUTS:
        path = path_of(layout, options.per_host)
        print(f"{layout}: {len(path.files)} files, {len(path.deepest)} calls deep")
        print("  files:", *path.files, sep="\n    ")
        chains = sorted(path.chains) if options.calls else [path.deepest[: depth + 1] for depth in range(len(path.deepest))]
        print("  calls:", *(f"{'  ' * len(chain)}{chain[-1]}" for chain in chains if chain), sep="\n  ")


if __name__ == "__main__":
    main()
