"""Time of a step in a sharded site with COSMOS and `auto`, against a bare `fully_shard` loop with the same optimizer.

    python -m simulations.benchmarks.sharded_site [--width 384] [--layers 4] [--rows 8] [--processes 2] [--turns 3]

The site is made by `attach` in that loop, and by `disttrain train`. It is alone in its run, so it makes no isotropic step. Each
process has one thread. A time is the mean over two rounds, and the best of some turns in which the three alternate.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
import torch.nn.functional as F
from torch.distributed.fsdp import fully_shard

import disttrain
from disttrain.hub.store.joining import new_line
from disttrain.optim import COSMOS, build_param_groups
from disttrain.routes.fsdp2.building import blocks_of
from disttrain.tasks.data.base import TokenTask
from disttrain.tasks.models import PlmConfig
from simulations.shared.tables import markdown

VOCABULARY, TOKENS = 256, 128
FIRST, LAST, STEPS = 6, 22, 23
"""The time from the end of the first step to that of the last counts. `auto` has chosen its rounds by then."""


def train(rank: int, folder: Path, attaches: bool, options: argparse.Namespace) -> None:
    os.chdir(folder)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo", f"file://{folder}/group", rank=rank, world_size=options.processes)
    model = PlmConfig(width=options.width, layers=options.layers, heads=8).build(TokenTask(VOCABULARY, TOKENS))
    for part in (*blocks_of(model), model):
        fully_shard(part)
    optimizer, ends = COSMOS(build_param_groups(model)), {}
    exchange = disttrain.attach(model, optimizer, "auto", steps=STEPS, join=new_line("./store").text()) if attaches else None
    for step in range(1, STEPS + 1):
        tokens = torch.randint(VOCABULARY, (options.rows // options.processes, TOKENS))
        F.cross_entropy(model(tokens).flatten(0, 1), tokens.roll(-1, 1).flatten()).backward()
        optimizer.step()
        optimizer.zero_grad()
        ends[step] = time.perf_counter()
    if exchange is not None:
        exchange.finish()
    Path(f"seconds-{rank}").write_text(str(ends[LAST] - ends[FIRST]))
    dist.destroy_process_group()


def in_a_loop(attaches: bool, folder: Path, options: argparse.Namespace) -> float:
    mp.spawn(train, (folder, attaches, options), nprocs=options.processes)
    return float((folder / "seconds-0").read_text())


def by_a_config(folder: Path, options: argparse.Namespace) -> float:
    config = {
        "model": {"name": "plm", "heads": 8, "width": options.width, "layers": options.layers},
        "data": {"name": "python_source", "sequence_length": TOKENS, "max_bytes": "2MB", "validation_ratio": 0.2},
        "optimizer": {"name": "cosmos"},
        "strategy": {"name": "auto"},
        "training": {"sharding": "fsdp", "steps": STEPS, "batch_size": options.rows, "validate_every": 0},
        "launch": {"threads": 1},
        "checkpoint": {"every": 0},
        "recording": {"log_every": 2, "report": False},
        "run": {"directory": "run"},
    }
    (folder / "config.yaml").write_text(json.dumps(config))
    command = [sys.executable, "-m", "disttrain", "train", "config.yaml", "--elastic", "--workers", str(options.processes)]
    subprocess.run(command, cwd=folder, stdout=sys.stderr, check=True)
    rows = map(json.loads, (folder / "run/metrics.jsonl").read_text().splitlines())
    ends: dict[int, float] = {row["step"]: row["seconds"] for row in rows if "seconds" in row}
    return ends[LAST] - ends[FIRST]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"width": 384, "layers": 4, "rows": 8, "processes": 2, "turns": 3}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    ways: dict[str, Callable[[Path, argparse.Namespace], float]] = {
        "bare loop": partial(in_a_loop, False),
        "attach": partial(in_a_loop, True),
        "config": by_a_config,
    }
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(options.turns):
        for name, way in ways.items():
            with tempfile.TemporaryDirectory() as folder:
                seconds[name].append(way(Path(folder), options) / (LAST - FIRST))
    bare = min(seconds["bare loop"])
    rows = [[name, f"{min(each):.3f} s", f"{max(each):.3f} s", f"{min(each) / bare:.2f}"] for name, each in seconds.items()]
    print(markdown(["way", "a step", "in the worst turn", "of the bare loop's"], rows))


if __name__ == "__main__":
    main()
