"""Preference training with wrong labels: how many held-out pairs does each loss put in the right order?

    python -m simulations.papers.wrong_labels [--wrong 0 0.2 0.4] [--losses dpo "robust dpo" r3m adaptive] [--seeds 3]
        [--steps 80]

A PLM of 20,000 parameters learns from nothing to tell a line of Python from the same with its words shuffled. In a share of the
pairs that it trains on, the labels are the wrong way round; held-out pairs are all right. Every loss has its default settings.
A training takes 8 seconds of a processor, all of them five minutes.
"""

import argparse
import statistics
from dataclasses import replace

import torch

from disttrain.optim import optimizers
from disttrain.tasks.data import Corpus
from disttrain.tasks.data.preferences import NextLineConfig
from disttrain.tasks.models.plm import PlmConfig
from disttrain.tasks.objectives import Preference

BATCH = 32
LOSSES = {
    "dpo": lambda wrong: Preference(),
    "robust dpo": lambda wrong: Preference(label_smoothing=wrong, robust=wrong > 0),
    "r3m": lambda wrong: Preference(loss={"name": "r3m"}),
    "adaptive": lambda wrong: Preference(loss={"name": "adaptive"}),
}
"""Objectives for a share of wrong labels, which only robust DPO is told."""


def main() -> None:
    """Train and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--wrong", nargs="+", type=float, default=[0, 0.2, 0.4])
    parser.add_argument("--losses", nargs="+", default=list(LOSSES), choices=list(LOSSES))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=80)
    options = parser.parse_args()
    torch.set_num_threads(1)
    print("wrong  " + "".join(f"{loss:<24}" for loss in options.losses))
    for wrong in options.wrong:
        print(f"{wrong:<7.0%}", end="", flush=True)
        for loss in options.losses:
            reached = [accuracy(loss, wrong, seed, options.steps) for seed in range(options.seeds)]
            cell = f"{statistics.mean(reached):.1%} ({min(reached):.1%} to {max(reached):.1%})"
            print(f"{cell:<24}", end="", flush=True)
        print()


def pairs(wrong: float, seed: int) -> Corpus:
    """The pairs of ``data.name=next_line``; a share of those to train on is labelled the wrong way round."""
    corpus = NextLineConfig(sequence_length=64).build(seed)
    return with_wrong(corpus, torch.full((len(corpus.train),), wrong), seed)


def people(seed: int, number: int = 200) -> Corpus:
    """The same pairs, labelled by people of different taste: the first prefers all true lines, and the last only 40 % of them.

    For ``data.name=import``. With ``partition.name=source``, each worker has one of these people.
    """
    corpus = NextLineConfig(sequence_length=64).build(seed)
    person = torch.arange(len(corpus.train)) % number
    train = replace(corpus.train, sources=person, source_names=tuple(map(str, range(number))))
    return with_wrong(replace(corpus, train=train), 0.6 * person / (number - 1), seed)


def with_wrong(corpus: Corpus, share: torch.Tensor, seed: int) -> Corpus:
    """The corpus, with each training pair's label turned round with a probability of its own ``[n]``."""
    right = torch.rand(len(share), generator=torch.Generator().manual_seed(seed)) >= share
    return replace(corpus, train=replace(corpus.train, preference=corpus.train.preference.where(right, 0)))


def accuracy(loss: str, wrong: float, seed: int, steps: int) -> float:
    """The share of held-out pairs in the right order after a training."""
    corpus = pairs(wrong, seed)
    torch.manual_seed(seed)
    model = PlmConfig(width=32, layers=1, heads=2).build(corpus.task)
    objective = LOSSES[loss](wrong).begin(model)
    optimizer = optimizers["muon"](lr=2e-2, adamw_lr=1e-2, ns_dtype="float32").build(model)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / 5, 2 * (1 - step / steps)))
    order = torch.randperm(len(corpus.train)).repeat(1 + steps * BATCH // len(corpus.train))
    for indices in order[: steps * BATCH].split(BATCH):
        objective(model, *corpus.train.batch(indices)).backward()
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    with torch.no_grad():
        held_out = corpus.validation.batch(torch.arange(len(corpus.validation)))
        return float(objective.evaluate(model, *held_out)["accuracy"])


if __name__ == "__main__":
    main()
