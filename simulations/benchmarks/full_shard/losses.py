"""What do gradients in four bits cost a full shard's loss, with the tiles of 2 processes and of 64?

    python -m simulations.benchmarks.full_shard.losses [--known] [--tasks scratch-adamw dpo] [--processes 2 64] [--outcomes FILE]

Two hosts train the tasks of `second_machine`, and DPO. One host alone and DDP each get a search of rates, on a seed of its own.
The others keep DDP's rate. Every outcome is stored, and no stored training is repeated. It needs the extra hf, and downloads
pythia-14m and SmolLM2-135M-Instruct.
"""

import argparse
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import torch

from disttrain.cli.comparing.results import share_of_gain
from simulations.benchmarks.four_tasks.study import NotMeasured, Study
from simulations.benchmarks.four_tasks.tables import share_with_error
from simulations.benchmarks.four_tasks.training import Outcome
from simulations.benchmarks.full_shard.trainings import ALONE, DDP, DPO, Training, train
from simulations.benchmarks.second_machine.tasks import ALL_OF_A_REAL_MODEL, Case
from simulations.shared.gain import with_scale
from simulations.shared.learning_rates import best_rate
from simulations.shared.places import RESULTS
from simulations.shared.tables import markdown

OUTCOMES = RESULTS / "full_shard.jsonl"
PROCESSES = (2, 64)
FIRST_SEED = 21


class Row(NamedTuple):
    title: str
    case: Case
    num_seeds: int = 3
    steps: int = 800
    is_tuned: bool = True


ROWS = {
    "scratch-adamw": Row("from scratch, AdamW", Case("scratch", "adamw", 4e-3)),
    "scratch-muon": Row("from scratch, Muon", Case("scratch", "muon", 1.6e-2)),
    "all-adamw": Row("fine-tuning, AdamW", Case("all", "adamw", 1e-4)),
    "all-muon": Row("fine-tuning, Muon", Case("all", "muon", 1e-4)),
    "dpo": Row("DPO at 5e-7, AdamW", DPO, is_tuned=False),
    "smollm": Row("SmolLM2-135M, AdamW", ALL_OF_A_REAL_MODEL, num_seeds=1, steps=64, is_tuned=False),
}


def rate_of(study: Study, row: Row, method: str | int) -> float:
    if not row.is_tuned:
        return row.case.first_rate
    baseline = ALONE if method == ALONE else DDP
    return best_rate(lambda lr: study.score(Training(row.case, baseline, row.steps, lr)), row.case.first_rate)


def losses_of(study: Study, row: Row, method: str | int) -> list[float]:
    """Returns a loss for each seed. DPO's progress counts from its start, which therefore takes the place of one host alone."""
    if row.case == DPO and method == ALONE:
        return [math.log(2)] * row.num_seeds
    lr = rate_of(study, row, method)
    return [study.score(Training(row.case, method, row.steps, lr, FIRST_SEED + seed)) for seed in range(row.num_seeds)]


def table(study: Study, rows: Sequence[Row], columns: Sequence[int] = PROCESSES) -> str:
    """Has the shares of DDP's gain. A study that may not train leaves out the rows and cells that it lacks."""
    lines = []
    for row in rows:
        with suppress(NotMeasured):
            alone = losses_of(study, row, ALONE)
            ddp = losses_of(study, row, DDP)
            shares = [_share(study, row, processes, alone, ddp) for processes in columns]
            lines.append([row.title, str(row.num_seeds), f"{fmean(alone):.3f}", f"{fmean(ddp):.3f}", *shares])
    qualities = [f"quality, {processes} processes" for processes in columns]
    return markdown(with_scale(["task", "seeds", "loss of one host", "loss of DDP", *qualities]), lines)


def _share(study: Study, row: Row, processes: int, alone: Sequence[float], ddp: Sequence[float]) -> str:
    try:
        ours = losses_of(study, row, processes)
    except NotMeasured:
        return "not measured"
    if row.num_seeds == 1:
        return f"{share_of_gain(alone[0], ddp[0], ours[0]):.3f}"
    share, error = share_with_error(alone, ddp, ours)
    return f"{share:.3f} ± {error:.3f}"


def timed(training: Training) -> Outcome:
    start = time.process_time()
    return Outcome(round(train(training), 6), round(time.process_time() - start))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--processes", type=int, nargs="+", default=PROCESSES)
    parser.add_argument("--known", action="store_true", help="train nothing")
    parser.add_argument("--outcomes", type=Path, default=OUTCOMES)
    options = parser.parse_args()
    torch.set_num_threads(1)
    study = Study(options.outcomes, None if options.known else timed)
    print(table(study, [ROWS[name] for name in options.tasks], options.processes))


if __name__ == "__main__":
    main()
