"""Trainers of transformers on workers of different speeds that skip steps: which share of the sum of their speeds do they reach?

    python -m simulations.benchmarks.uneven_trainers [--slowness 1,3 1,2,4] [--doors torchrun join] [--strategy thin_link]
        [--pace skip] [--steps 240] [--step-seconds 0.1]

A step is a tiny model's, stretched by sleeping to the worker's multiple of ``--step-seconds``. The Trainer logs every 10 steps.
Sites that join meet at a hub on the loopback. Prints the steps that all workers together make in a second, against the fastest
worker alone and against the sum: for the whole run, and for its second half. A worker's own speed is that of the same half,
without its waiting. A case takes about 40 seconds.
"""

import argparse
import json
import multiprocessing
import os
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

import disttrain
from disttrain.hub.store.joining import OwnHub, new_line
from disttrain.integrations.handle import Handle
from disttrain.worlds.process.key_value_stores import serve_store


class Stretched(nn.Module):
    """A model whose forward pass takes ``seconds``. It notes when each one begins, and how long the worker has waited by then."""

    exchange: Handle

    def __init__(self, seconds: float) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(16, 16) for _ in range(8)))
        self.seconds = seconds
        self.steps: list[tuple[float, float]] = []

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        start = time.time()
        self.steps.append((start, self.exchange.traffic.exposed_seconds))
        loss = (self.layers(x) - x).square().mean()
        time.sleep(max(0.0, start + self.seconds - time.time()))
        return {"loss": loss}


def work(number: int, slowness: list[float], line: str | None, port: int, folder: Path, options: argparse.Namespace) -> None:
    """Trains one worker, and writes what its model has noted."""
    if line is None:
        os.environ |= {"RANK": str(number), "LOCAL_RANK": str(number), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        os.environ |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(len(slowness)))
        os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    from transformers import PrinterCallback, Trainer, TrainingArguments

    torch.set_num_threads(1)
    quiet: dict[str, Any] = {"report_to": [], "disable_tqdm": True, "save_strategy": "no"}
    arguments = TrainingArguments(str(folder / str(number)), max_steps=options.steps, logging_steps=10, use_cpu=True, **quiet)
    model = Stretched(options.step_seconds * slowness[number])
    trainer = Trainer(model, arguments, train_dataset=[{"x": x} for x in torch.randn(4096, 16)])
    trainer.remove_callback(PrinterCallback)
    model.exchange = disttrain.attach(trainer, strategy=options.strategy, join=line, pace=options.pace)
    (folder / f"ready {number}").touch()
    while len(list(folder.glob("ready *"))) < len(slowness):
        time.sleep(0.02)
    trainer.train()
    (folder / f"{number}.json").write_text(json.dumps(model.steps))


def measure(slowness: list[float], door: str, options: argparse.Namespace) -> list[list[list[float]]]:
    """Returns what each worker's model has noted."""
    with tempfile.TemporaryDirectory() as name, OwnHub("127.0.0.1", Path(name) / "hub") as hub:
        folder, store = Path(name), serve_store(one_host=True)
        line = new_line(hub.address).text() if door == "join" else None
        arguments = [(number, slowness, line, store.port, folder, options) for number in range(len(slowness))]
        workers = [multiprocessing.get_context("forkserver").Process(target=work, args=each) for each in arguments]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
        return [json.loads((folder / f"{number}.json").read_text()) for number in range(len(slowness))]


def made(steps: list[list[float]], start: float, end: float) -> tuple[float, float]:
    """Returns a worker's steps per second between two moments, and per second in which it has not waited."""
    times, waited = np.array(steps).T
    number, waiting = (np.diff(np.interp([start, end], times, each))[0] for each in (np.arange(len(times)), waited))
    return number / (end - start), number / (end - start - waiting)


def main() -> None:
    """Trains and prints."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--slowness", nargs="+", default=["1,3", "1,2,4"], help="each worker's time for a step, the fastest first"
    )
    parser.add_argument("--doors", nargs="+", default=["torchrun", "join"], choices=["torchrun", "join"])
    parser.add_argument("--strategy", default="thin_link")
    parser.add_argument("--pace", default="skip", choices=["skip", "equal"])
    parser.add_argument("--steps", type=int, default=240)
    parser.add_argument("--step-seconds", type=float, default=0.1)
    options = parser.parse_args()
    os.environ |= {"HF_HUB_OFFLINE": "1", "ACCELERATE_USE_CPU": "true", "OMP_NUM_THREADS": "1"}
    multiprocessing.set_forkserver_preload(["disttrain.programs.trainers.transformers_trainer.hooks", "transformers.trainer"])
    rows = []
    for case in options.slowness:
        slowness = [float(each) for each in case.split(",")]
        for door in options.doors:
            workers = measure(slowness, door, options)
            start, end = workers[0][0][0], min(steps[-1][0] for steps in workers)
            whole = sum(made(steps, start, end)[0] for steps in workers)
            rates, speeds = zip(*(made(steps, workers[0][len(workers[0]) // 2][0], end) for steps in workers), strict=True)
            shares = f"{whole / speeds[0]:>15.2f} {sum(rates) / speeds[0]:>15.2f} {sum(rates) / sum(speeds):>17.2f}"
            rows.append(f"{case:<9} {door:<9} {shares}")
    print(f"{'slowness':<9} {'door':<9} {'whole / fastest':>15} {'half / fastest':>15} {'half / the sum':>17}", *rows, sep="\n")


if __name__ == "__main__":
    main()
