"""Bytes that 100 workers send until their model is good: ten of them train in a round, or all do and gossip.

"Decentralized Learning Made Practical with Client Sampling" (arXiv 2302.13837) says that sampling sends 3 to 14 times less than
D-PSGD to the same accuracy. Here, workers have digits of about two classes (`shards`) or of all (`iid`). Both methods take ten
local steps of five samples in a round. D-PSGD has the paper's one-peer exponential graph. Learning rates are chosen on seed 0.

    python -m simulations.papers.decentralized_traffic [--seeds 3] [--partitions shards iid] [--target 0.9]

Prints rounds and megabytes until the mean accuracy of three rounds is reached. For D-PSGD, this is the accuracy of the workers'
own models, as in the paper, or that of the mean of all models, which nobody has before a merge.
"""

import argparse
import contextlib
import io
import statistics
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from disttrain.config import load_config
from disttrain.recording.run_folder import RunFolder, read_metrics
from disttrain.simulation.in_process import Diverged
from disttrain.simulation.run import Simulation
from disttrain.training.federated.simulated.run import FederatedRun
from disttrain.worlds.process.shutdown import StopRequest
from simulations.shared.places import CONFIGS

COMMON = ("launch.threads=1", "recording={log_every: 100000, report: false}")
PARTITIONS = {"shards": "partition={name: shards, per_worker: 2}", "iid": "partition={name: iid}"}
LRS = (0.1, 0.3)
WORKERS, ROUNDS = 100, 150
GOSSIP = (
    "training.batch_size=500",  # of all 100 workers
    "training.validate_every=10",
    f"training.steps={10 * ROUNDS}",
    "training.clip_norm=null",
    "optimizer.momentum=0",
    "optimizer.weight_decay=0",
)
METHODS = {
    "sampling": "decentralized",
    "D-PSGD": "{name: dpsgd, period: 10, topology: {name: one_peer_exponential}}",
}
Reached = tuple[int, float] | None
"""Rounds and megabytes until the accuracy was reached."""


def records(method: str, partition: str, lr: float, seed: int) -> list[dict[str, Any]]:
    """The metrics of a run, round by round."""
    common = (*COMMON, PARTITIONS[partition], f"training.seed={seed}")
    with TemporaryDirectory() as place, contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(Diverged):
        folder = RunFolder(Path(place) / "run")
        folder.claim(resume=False)
        if METHODS[method] == "decentralized":
            loaded = load_config(
                CONFIGS / "decentralized.yaml",
                [*common, "training.validate_every=1", f"federated.rounds={ROUNDS}", f"federated.lr={lr}"],
            )
            FederatedRun(loaded, folder, StopRequest()).run()
        else:
            overrides = (*common, *GOSSIP, f"optimizer.lr={lr}", f"strategy={METHODS[method]}")
            Simulation(load_config(CONFIGS / "digits.yaml", overrides), WORKERS, folder, StopRequest()).run()
        return list(read_metrics(folder.metrics))
    return []


def reached(lines: Sequence[dict[str, Any]], accuracy: str, target: float) -> Reached:
    for number in range(2, len(lines)):
        if statistics.mean(line[accuracy] for line in lines[number - 2 : number + 1]) >= target:
            last = lines[number]
            sent = last["bytes_up"] + last["bytes_down"] if "bytes_up" in last else WORKERS * last["wire_bytes"]
            return number + 1, sent / 1e6
    return None


def measures(method: str) -> dict[str, str]:
    """The names of accuracies in the metrics, by what they are of."""
    if METHODS[method] == "decentralized":
        return {"its model": "validation_accuracy"}
    return {"own models": "worker_validation_accuracy_mean", "mean model": "mean_model_accuracy"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--partitions", nargs="+", default=list(PARTITIONS), choices=list(PARTITIONS))
    parser.add_argument("--target", type=float, default=0.9)
    options = parser.parse_args()
    print(
        f"{'data':<8} {'method':<20} {'accuracy of':<12} {'lr':>4} {'last':>6}  rounds and MB until {options.target:.0%}, by seed"
    )
    for partition in options.partitions:
        for method in METHODS:
            tried = {lr: records(method, partition, lr, 0) for lr in LRS}
            more: dict[float, list[list[dict[str, Any]]]] = {}
            for what, accuracy in measures(method).items():
                cost = {lr: reached(lines, accuracy, options.target) or (10**9, 0.0) for lr, lines in tried.items()}
                lr = min(LRS, key=lambda each: (cost[each], -tried[each][-1][accuracy] if tried[each] else 0.0))
                more[lr] = more.get(lr) or [records(method, partition, lr, seed) for seed in range(1, options.seeds)]
                runs = [tried[lr], *more[lr]]
                ends = [reached(lines, accuracy, options.target) for lines in runs]
                cells = "  ".join("never" if end is None else f"{end[0]} {end[1]:.0f} MB" for end in ends)
                last = statistics.mean(lines[-1][accuracy] for lines in runs)
                print(f"{partition:<8} {method:<20} {what:<12} {lr:>4g} {last:>6.1%}  {cells}", flush=True)


if __name__ == "__main__":
    main()
