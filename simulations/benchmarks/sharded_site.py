"""Memory and time of a site that trains a PLM with COSMOS and `auto` under FSDP, against one process and a bare FSDP loop.

    python -m simulations.benchmarks.sharded_site [--width 512] [--layers 12] [--tokens 64] [--steps 14] [--processes 2 4]

Memory is the largest peak of a process's resident set, from the first step to the last exchange, less what it had before it built
the model. Time is the median of a step. Each process has one thread. The site is alone in its run, so it makes no isotropic step.
Linux only.
"""

import argparse
import json
import os
import statistics
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
import torch.nn.functional as F
from torch.distributed.fsdp import fully_shard

import disttrain
from disttrain.data.base import TokenTask
from disttrain.driver.sharded.building import blocks_of
from disttrain.elastic.store.joining import new_line
from disttrain.models import PlmConfig
from disttrain.optim import COSMOS, build_param_groups
from simulations.shared.tables import markdown

VOCABULARY, FIRST_TIMED_STEP = 256, 5


def resident_bytes(key: str) -> int:
    return 1024 * int(Path("/proc/self/status").read_text().split(f"{key}:")[1].split()[0])


def train(rank: int, size: int, folder: Path, is_a_site: bool, options: argparse.Namespace) -> None:
    os.chdir(folder)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    if size > 1:
        dist.init_process_group("gloo", f"file://{folder}/group", rank=rank, world_size=size)
    attach, line = disttrain.attach, new_line(str(folder / "store")).text()
    idle = resident_bytes("VmRSS")
    model = PlmConfig(width=options.width, layers=options.layers, heads=8).build(TokenTask(VOCABULARY, options.tokens))
    for part in (*blocks_of(model), model) if size > 1 else ():
        fully_shard(part)
    Path("/proc/self/clear_refs").write_text("5")  # forgets the peak so far
    optimizer, seconds = COSMOS(build_param_groups(model)), []
    exchange = attach(model, optimizer, "auto", steps=options.steps, join=line) if is_a_site else None
    for _ in range(options.steps):
        start, tokens = time.perf_counter(), torch.randint(VOCABULARY, (1, options.tokens))
        F.cross_entropy(model(tokens)[0], tokens[0].roll(-1)).backward()
        optimizer.step()
        optimizer.zero_grad()
        seconds.append(time.perf_counter() - start)
    if exchange is not None:
        exchange.finish()
    peak = (resident_bytes("VmHWM") - idle) / sum(each.numel() for each in model.parameters())
    Path(f"{rank}.json").write_text(json.dumps([peak, statistics.median(seconds[FIRST_TIMED_STEP:])]))
    if size > 1:
        dist.destroy_process_group()


def measured(size: int, is_a_site: bool, options: argparse.Namespace) -> list[float]:
    with tempfile.TemporaryDirectory() as folder:
        mp.spawn(train, (size, Path(folder), is_a_site, options), nprocs=size)
        return [max(each) for each in zip(*(json.loads(path.read_text()) for path in Path(folder).glob("*.json")), strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"width": 512, "layers": 12, "tokens": 64, "steps": 14}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--processes", type=int, nargs="+", default=[2, 4])
    options = parser.parse_args()
    os.environ["MALLOC_MMAP_THRESHOLD_"] = str(2**17)  # or freed tensors would stay in the resident set
    sites = {size: measured(size, True, options) for size in (1, *options.processes)}
    rows = [
        [str(size), f"{peak:.1f}", f"{peak / sites[1][0]:.2f}", f"{seconds:.2f} s"] for size, (peak, seconds) in sites.items()
    ]
    print(markdown(["processes", "bytes for each parameter", "of one process's", "a step"], rows))
    size = options.processes[0]
    print(f"with {size} processes, a step takes {sites[size][1] / measured(size, False, options)[1]:.2f} of a bare loop's time")


if __name__ == "__main__":
    main()
