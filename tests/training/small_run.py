"""A run of seconds, in the kit's workers: the real loop over a tiny PLM and a little real text."""

import json
from pathlib import Path

from disttrain.config import load_config
from disttrain.core.hashes import sha256_of
from disttrain.training.builtin_loop.loop import fit
from disttrain.training.worker.resolving import resolve
from disttrain.training.worker.session import Session
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import StopRequest

CONFIG = """
model: {name: plm, width: 32, layers: 2, heads: 2}
data: {name: python_source, sequence_length: 32, max_bytes: 400kB, validation_ratio: 0.2}
optimizer: {name: sgd, lr: 0.1}
strategy: {name: ddp}
training: {steps: 20, batch_size: 8, validate_every: 10, validation_batches: 2}
checkpoint: {every: 5, keep: 3}
recording: {log_every: 5, report: false}
"""
PREFERENCE = ("data={name: next_line, sequence_length: 64, pairs: 400}", "objective.name=preference")
"""Overrides for a run of preference training."""


def write_config(folder: Path) -> Path:
    path = folder / "small.yaml"
    path.write_text(CONFIG)
    return path


def train(config, directory, *overrides, before_fit=None):
    """Train in this worker, under torchrun's variables; returns this worker's own weights' digest and the summary."""
    loaded = load_config(config, [f"run.directory={directory}", *overrides])
    session = Session(loaded.config, RankInfo.from_environment(), StopRequest(), resolve)
    if before_fit is not None:
        before_fit(session)
    summary = fit(session)
    own = {name: p.detach() for name, p in session.attached.module.named_parameters()}
    return sha256_of(own), summary


def interrupted(launched, workers, config, folder, *options, stop=10, function=train, then=None, changes=()):
    """Each worker's result of a run without an interruption, and of one that new processes have continued after ``stop``.

    These are ``then`` workers, if it is given, with ``changes`` of the options.
    """
    straight = launched(workers, _whole_and_part, function, config, folder, stop, options)
    changed = tuple(each.partition("=")[0] for each in changes)
    settings = [*(each for each in options if each.partition("=")[0] not in changed), *changes, "training.resume=auto"]
    return straight, launched(then or workers, function, config, folder / "halves", *settings)


def _whole_and_part(function, config, folder, stop, options):
    function(config, folder / "halves", *options, f"training.stop_after={stop}")
    return function(config, folder / "straight", *options)


NORMED = """
import torch
from torch import nn

class Normed(nn.Module):
    def __init__(self, vocabulary_size):
        super().__init__()
        self.embedding = nn.Embedding(vocabulary_size, 8)
        self.norm = nn.BatchNorm1d(8)
        self.head = nn.Linear(8, vocabulary_size)
    def forward(self, tokens):
        return self.head(self.norm(self.embedding(tokens).transpose(1, 2)).transpose(1, 2))
"""


def norm_statistics(config, directory, *overrides):
    kept = []
    train(config, directory, *overrides, before_fit=kept.append)
    return kept[0].attached.module.norm.running_mean.clone()


def summary_of(directory):
    return json.loads((directory / "summary.json").read_text())
