"""In how many steps does COSMOS inside a program's AdamW reach that AdamW's loss, and what does it do to a pretrained model?

    python -m simulations.benchmarks.swap.losses [--known] [scratch-small scratch-large ratios fine-tuning dpo smollm norms]

AdamW gets a search of rates on a seed of its own, and COSMOS takes the rate that is found. From scratch, COSMOS has a whole
schedule of fewer steps. Its steps to AdamW's loss then follow by the slope between AdamW's losses with all steps and with half.
Every outcome is stored, and no stored training is repeated. Fine-tuning needs the extra hf, and downloads two models.
"""

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from statistics import fmean, stdev

import torch

from disttrain.optim.inside_adamw import LR_RATIO
from simulations.benchmarks.four_tasks.study import NotMeasured
from simulations.benchmarks.full_shard.trainings import DPO
from simulations.benchmarks.second_machine.tasks import ALL_OF_A_REAL_MODEL, Case
from simulations.benchmarks.swap.trainings import Outcome, Training, train
from simulations.shared.gain import more_steps
from simulations.shared.learning_rates import TUNING_SEED, best_rate
from simulations.shared.places import RESULTS
from simulations.shared.tables import markdown

OUTCOMES = RESULTS / "swap.jsonl"
SEEDS = (31, 32, 33)
BLOCKS = (2, 8, 16)
STEPS, FEWER_STEPS = 300, 180
RATIOS = (0.1, 0.2, 0.4, 0.8)
SMALL, LARGE = Case("gpt128", "adamw", 4e-3), Case("gpt256", "adamw", 1e-3)
PYTHIA = Case("all", "adamw", 1e-4)
FIRST_RATE_OF_DPO = 1.6e-5
"""This small model's best rate is far above the one that recipes for large models have."""


class Study:
    """Makes no training that the file of outcomes has, and none at all unless it ``may_train``."""

    def __init__(self, may_train: bool) -> None:
        self._may_train = may_train

    def outcome(self, training: Training) -> Outcome:
        for line in OUTCOMES.read_text().splitlines() if OUTCOMES.exists() else ():
            stored = json.loads(line)
            if stored.pop("training") == training.name:
                return Outcome(**stored)
        if not self._may_train:
            raise NotMeasured(training.name)
        outcome = train(training)
        with OUTCOMES.open("a") as file:
            file.write(json.dumps({"training": training.name} | outcome._asdict()) + "\n")
        print(f"{outcome.loss:.4f} {training.name}, {outcome.seconds} s", file=sys.stderr, flush=True)
        return outcome

    def tuned(self, case: Case, steps: int) -> Training:
        """Returns AdamW's training at its best rate."""
        first_rate = FIRST_RATE_OF_DPO if case == DPO else case.first_rate
        seeds = range(TUNING_SEED, TUNING_SEED + (3 if case == SMALL else 1))  # near its highest stable rate, one seed misleads

        def loss_at(lr: float) -> float:
            return fmean(self.outcome(Training(case, steps, lr, seed)).loss for seed in seeds)

        return Training(case, steps, best_rate(loss_at, first_rate))

    def of_seeds(self, training: Training) -> list[Outcome]:
        return [self.outcome(training._replace(seed=seed)) for seed in SEEDS]


def from_scratch(case: Case, study: Study) -> Iterator[str]:
    adamw = study.tuned(case, STEPS)
    whole = study.of_seeds(adamw)
    half = fmean(each.loss for each in study.of_seeds(adamw._replace(steps=STEPS // 2)))
    loss = fmean(each.loss for each in whole)
    rows = []
    for blocks in BLOCKS:
        with suppress(NotMeasured):
            ours = [each.loss for each in study.of_seeds(adamw._replace(steps=FEWER_STEPS, blocks=blocks, lr_ratio=LR_RATIO))]
            shares = [FEWER_STEPS / STEPS * more_steps(half, theirs.loss, own) for theirs, own in zip(whole, ours, strict=True)]
            share = FEWER_STEPS / STEPS * more_steps(half, loss, fmean(ours))
            rows.append([str(blocks), f"{fmean(ours):.3f}", f"{share:.2f} ({min(shares):.2f} to {max(shares):.2f})"])
    yield f"{whole[0].parameters:,} parameters. AdamW at {adamw.lr:g} has {loss:.3f} after {STEPS} steps, {half:.3f} with half."
    yield markdown(["hosts' blocks", f"COSMOS's loss after {FEWER_STEPS} steps", "steps to AdamW's loss ÷ AdamW's"], rows)


def ratios(study: Study) -> Iterator[str]:
    """Has the seed of tuning, and two hosts' blocks."""
    rows = []
    tasks = {"from scratch": study.tuned(SMALL, STEPS), "fine-tuning": study.tuned(PYTHIA, 256)}
    for title, adamw in (tasks | {"DPO at a large model's rate": Training(DPO, 256, DPO.first_rate)}).items():
        outcomes = [study.outcome(adamw), *(study.outcome(adamw._replace(blocks=2, lr_ratio=each)) for each in RATIOS)]
        rows.append([title, *(f"{each.loss:.3f}" for each in outcomes)])
        if adamw.case == PYTHIA:
            rows.append([f"{title}, on prose", *(f"{each.prose_loss:.3f}" for each in outcomes)])
    yield markdown(["task", "AdamW's loss", *(f"`lr_ratio={each:g}`" for each in RATIOS)], rows)


def fine_tuning(case: Case, steps: int, study: Study) -> Iterator[str]:
    adamw = study.tuned(case, steps)
    theirs = study.of_seeds(adamw)
    ours = study.of_seeds(adamw._replace(blocks=2, lr_ratio=LR_RATIO))
    rows = [_compared(name, [getattr(each, name) for each in theirs], [getattr(each, name) for each in ours])
            for name in ("loss", "prose_loss")]  # fmt: skip
    yield f"{steps} steps at {adamw.lr:g}."
    yield markdown(["held out", "AdamW", "COSMOS", "difference ± its standard error"], rows)


def _compared(name: str, theirs: Sequence[float], ours: Sequence[float]) -> list[str]:
    differences = [own - other for own, other in zip(ours, theirs, strict=True)]
    error = stdev(differences) / len(differences) ** 0.5
    return [name, f"{fmean(theirs):.4f}", f"{fmean(ours):.4f}", f"{fmean(differences):+.4f} ± {error:.4f}"]


def norms(study: Study) -> Iterator[str]:
    adamw = study.tuned(SMALL, STEPS)._replace(steps=5000, seed=SEEDS[0])
    trainings = {"COSMOS in 8 blocks": adamw._replace(blocks=8, lr_ratio=LR_RATIO), "AdamW": adamw}
    outcomes = {name: study.outcome(each) for name, each in trainings.items()}
    rows = [[name, *(f"{norm:.4f}" for norm in each.norms), f"{each.loss:.3f}"] for name, each in outcomes.items()]
    yield markdown(["matrices' root mean square after step", *(str(500 * each) for each in range(1, 11)), "loss"], rows)


TABLES: dict[str, Callable[[Study], Iterator[str]]] = {
    "scratch-small": partial(from_scratch, SMALL),
    "scratch-large": partial(from_scratch, LARGE),
    "ratios": ratios,
    "fine-tuning": partial(fine_tuning, PYTHIA, 256),
    "dpo": partial(fine_tuning, DPO, 256),
    "smollm": partial(fine_tuning, ALL_OF_A_REAL_MODEL, 20),
    "norms": norms,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", choices=TABLES)
    parser.add_argument("--known", action="store_true", help="train nothing")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for name in options.tables or TABLES:
        with suppress(NotMeasured):
            print(name, *TABLES[name](Study(not options.known)), sep="\n\n", end="\n\n", flush=True)


if __name__ == "__main__":
    main()
