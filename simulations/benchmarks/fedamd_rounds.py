"""The rounds that FedAMD needs for FedAvg's final loss, when 20 sites fine-tune pythia-14m with LoRA, and 4 take part in a round.

    python -m simulations.benchmarks.fedamd_rounds [--seeds 1 2 3] [--rows fedavg ...] [--lr RATE]

Each site has 400 sequences of one package of Python's standard library, and holds out 12 of them. The model's vocabulary is cut
to 1,024 tokens. A site makes 8 local steps by AdamW. A loss is the mean of two validations, two rounds apart. The rates were
chosen on seed 0; --lr tries another, and stores nothing. Adds the curves to results/fedamd_rounds.jsonl, and prints the table of
all.
"""

import argparse
import contextlib
import io
import json
import statistics
import sysconfig
import tempfile
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import disttrain
from disttrain.recording.run_folder import read_metrics
from simulations.shared import small_pythia
from simulations.shared.places import RESULTS

FILE = RESULTS / "fedamd_rounds.jsonl"
PACKAGES = (
    "asyncio", "collections", "concurrent", "ctypes", "email", "encodings", "html", "http", "importlib", "json", "logging",
    "multiprocessing", "pydoc_data", "re", "tkinter", "unittest", "urllib", "wsgiref", "xml", "xmlrpc",
)  # fmt: skip
SEQUENCES, HELD_OUT = 400, 12


class Row(NamedTuple):
    algorithm: str
    lr: float
    rounds: int
    batch_size: int = 4


ROWS = {
    "fedavg": Row("fedavg", 7e-4, 30),
    "fedamd": Row("fedamd", 1e-3, 24),
    "fedavg_of_larger_batches": Row("fedavg", 1e-3, 24, batch_size=16),  # about as many gradients in a round as FedAMD
}


@cache
def sequences() -> list[Tensor]:
    root, length, sites = Path(sysconfig.get_path("stdlib")), small_pythia.LENGTH, []
    for name in PACKAGES:
        files = [path for path in sorted((root / name).rglob("*.py")) if "test" not in path.relative_to(root).parts]
        tokens = small_pythia.encode("".join(path.read_text(errors="replace") for path in files)).astype(np.int64)
        windows = torch.from_numpy(tokens).unfold(0, length + 1, length)
        sites.append(windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))[:SEQUENCES]])
    return sites


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    return F.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())


def train(row: Row, seed: int) -> list[dict[str, Any]]:
    """Returns a record for every second round."""
    section = {"algorithm": {"name": row.algorithm}, "cohort": 4, "rounds": row.rounds, "local_steps": 8, "clip_norm": 1.0}
    section |= {"batch_size": row.batch_size, "optimizer": {"name": "adamw", "lr": row.lr, "weight_decay": 0.0}}
    section |= {"micro_batch_size": 16, "clients": len(PACKAGES), "min_sites": 1}  # so each site has its own coin
    torch.manual_seed(seed)
    model, validation = small_pythia.Model(rank=8), [each[:HELD_OUT] for each in sequences()]
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        overrides = [f"federated={json.dumps(section)}", f"training={{seed: {seed}, validate_every: 2}}", "launch.threads=1"]
        overrides += [f"run.directory={folder}/run", "recording={report: false, log_every: 2}"]
        disttrain.federate(model, loss, [each[HELD_OUT:] for each in sequences()], validation=validation, overrides=overrides)
        keys = "step", "validation_loss", "gradient_evaluations", "bytes_up", "bytes_down"
        return [{key: record[key] for key in keys} for record in read_metrics(Path(folder, "run", "metrics.jsonl"))]


def smoothed(curve: list[dict[str, Any]]) -> list[float]:
    losses = [each["validation_loss"] for each in curve]
    return [statistics.mean(losses[max(0, number - 1) : number + 1]) for number in range(len(losses))]


def table(curves: dict[tuple[str, int], list[dict[str, Any]]]) -> list[str]:
    lines = []
    for (name, seed), curve in sorted(curves.items()):
        if ("fedavg", seed) not in curves:
            continue
        baseline, losses = curves["fedavg", seed], smoothed(curve)
        goal = smoothed(baseline)[-1]
        there = (
            curve[-1] if name == "fedavg" else next((each for each, own in zip(curve, losses, strict=True) if own <= goal), None)
        )
        cost = f"not within {curve[-1]['step']} rounds"
        if there is not None:
            share = there["step"] / baseline[-1]["step"]
            cost = f"{there['step']} rounds ({share:.2f}), {there['gradient_evaluations']:,} gradients"
            cost += f", {there['bytes_up'] / 1e6:.0f} MB up, {there['bytes_down'] / 1e6:.0f} MB down"
        lines.append(f"{name:<25} seed {seed}: ends at {losses[-1]:.3f}; to {goal:.3f}: {cost}")
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="*", default=[1, 2, 3])
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--lr", type=float)
    options = parser.parse_args()
    for name, seed in ((name, seed) for name in options.rows for seed in options.seeds):
        curve = train(ROWS[name]._replace(lr=options.lr or ROWS[name].lr), seed)
        print(f"{name}, seed {seed}:", *(f"{each:.3f}" for each in smoothed(curve)), flush=True)
        if options.lr is None:
            with FILE.open("a") as file:
                print(json.dumps({"row": name, "seed": seed, "curve": curve}), file=file)
    stored = map(json.loads, FILE.read_text().splitlines() if FILE.exists() else ())
    print("\n".join(table({(each["row"], each["seed"]): each["curve"] for each in stored})))


if __name__ == "__main__":
    main()
