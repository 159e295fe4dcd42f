"""What training by losses alone reaches, sends and needs, under ``strategy.name=one_byte``.

    python -m simulations.papers.one_byte digits [--steps 1600 6000]   accuracy and bytes of four workers, on handwritten digits
    python -m simulations.papers.one_byte memory                       the most that a step needs, compared with inference

Linux only.
"""

import argparse
import multiprocessing
import os
import tempfile
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path

import torch

from disttrain.driver.attachment import attach
from disttrain.strategies import OneByteConfig
from disttrain.tasks.data.base import TokenTask
from disttrain.tasks.models import PlmConfig
from disttrain.tasks.objectives import NextToken
from disttrain.worlds import StackedWorld
from simulations.shared.resident_memory import CLEAR, resident
from simulations.shared.trainings import Task, simulate

SETTINGS = (
    *("model.hidden=[32]", "strategy.name=one_byte", "optimizer.lr=0.01", "optimizer.momentum=0", "training.clip_norm=null"),
    *("schedule.name=wsd", "schedule.warmup_ratio=0", "schedule.decay_ratio=0.3"),
    *("training.batch_size=128", "training.validate_every=0", "launch.threads=1"),
)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["digits", "memory"])
    parser.add_argument("--steps", type=int, nargs="+", default=[1600, 6000])
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.what == "digits":
        for steps in options.steps:
            digits(steps)
    else:
        memory()


def digits(steps: int) -> None:
    """Simulate four workers that train a small perceptron from nothing."""
    with tempfile.TemporaryDirectory() as parent, redirect_stdout(StringIO()):
        folder = Path(parent) / "run"
        given = [*SETTINGS, f"training.steps={steps}", f"run.directory={folder}"]
        summary = simulate(Task("one_byte", "digits.yaml", 4, "loop", ()), given, folder)
    accuracy, sent = summary["validation_accuracy"], summary["payload_bytes"]
    print(f"{steps:6,} steps: accuracy {accuracy:.1%}, {sent:,} bytes of payload from each of 4 workers", flush=True)


def memory() -> None:
    """Measure each way in a process of its own."""
    os.environ["MALLOC_MMAP_THRESHOLD_"] = "65536"  # freed tensors go back to the system at once
    context, least = multiprocessing.get_context("spawn"), 0
    for way in ("inference", "one_byte", "sgd", "adamw"):
        with context.Pool(1) as pool:
            most = pool.apply(grown, (way,))
        least = least or most
        print(f"{way:10} {most / 1e6:6.0f} MB  {most / least:5.2f}", flush=True)


def grown(way: str) -> int:
    """By how much a process grows at most while it builds a language model and calls or trains it."""
    torch.set_num_threads(1)
    use(way, 64)  # loads libraries
    before = resident("VmRSS")
    use(way, 512)
    return resident("VmHWM") - before


def use(way: str, width: int) -> None:
    """Make three steps with a new model of 8 layers."""
    model = PlmConfig(width=width, layers=8, heads=8).build(TokenTask(256, 128))
    tokens, objective = torch.zeros(2, 128, dtype=torch.int64), NextToken()
    optimizer = (torch.optim.AdamW if way == "adamw" else torch.optim.SGD)(model.parameters(), 1e-5)
    if way == "one_byte":
        attach(model, OneByteConfig().build(), StackedWorld(1)).register_optimizer(optimizer)
    CLEAR.write_text("5")  # forgets the maximum so far
    for _ in range(3):
        if way == "inference":
            with torch.no_grad():
                objective(model, tokens, tokens)
        elif way == "one_byte":
            optimizer.step(lambda: objective(model, tokens, tokens))
        else:
            objective(model, tokens, tokens).backward()
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    main()
