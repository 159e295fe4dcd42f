"""``disttrain evaluate``: measures a model's *stages*, such as base and trained, on the same samples, and prints a table."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from disttrain.cli.evaluating.samples import corpus_for
from disttrain.cli.evaluating.subjects import EvaluatedModel, subject_of
from disttrain.config import RunConfig
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.frozen_base import leave_out_frozen
from disttrain.core.log import write_line
from disttrain.core.modules import training_mode
from disttrain.core.random import seed_model
from disttrain.recording.display import Display
from disttrain.recording.run_folder import to_json
from disttrain.tasks.data import Corpus
from disttrain.tasks.objectives import Objective
from disttrain.training.builtin_loop.precision import safe_precision
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import own_gpu, start_cpu
from disttrain.worlds.world import CPU

UNITS_AT_ONCE = 8192
"""The most tokens in a forward pass, unless one sample has more. ``training.batch_size`` is global, so it may be too large."""
PASSES_AT_ONCE = 16
"""The number of batches that the objective gets at a time. It may sort their samples by length."""
Metrics = dict[str, float]


def evaluate(
    run: str, file: str | None = None, overrides: Sequence[str] = (), samples: int | None = None, as_json: bool = False
) -> dict[str, Metrics]:
    """Prints the objective's metrics for each stage of a model, such as "base" and "trained", and returns them."""
    subject, display = subject_of(run, file, overrides), Display(0, speaks=not as_json)
    config = subject.config
    start_cpu(config.launch.threads, local_world_size=1)
    device = (None if config.launch.device == "cpu" else own_gpu(RankInfo())) or CPU
    with users_mistakes():
        corpus = corpus_for(config, file)
        config.objective.check(corpus.task)
    available = len(corpus.validation)
    indices = _spread(available, samples) if file or samples else _as_in_the_run(config, available)
    taken = f"all {available:,}" if len(indices) == available else f"{len(indices):,} of {available:,}"
    chosen = f"{taken}{'' if file else ' that the run has held out'}, on {device.type}"
    display.announce(subject.lines | {"data": corpus.description, "samples": chosen})
    try:
        metrics = _evaluate_stages(subject, corpus, indices, device, speaks=not as_json)
    except torch.OutOfMemoryError:
        raise UserError("the GPU is out of memory: lower training.batch_size, or set launch.device=cpu") from None
    unit = config.objective.unit(corpus.unit)
    if as_json:
        write_line(to_json(metrics | {"samples": len(indices), "unit": unit, "data": corpus.description}))
    _print_metrics(metrics, unit, config.objective, display)
    return metrics


def _spread(available: int, most: int | None) -> Tensor:
    """Takes samples at equal distances, because files are often sorted."""
    number = min(available, most or available)
    return torch.arange(number) * available // number


def _as_in_the_run(config: RunConfig, available: int) -> Tensor:
    size = min(config.training.batch_size, available)
    return torch.arange(min(config.training.validation_batches, available // size) * size)


def _evaluate_stages(
    subject: EvaluatedModel, corpus: Corpus, indices: Tensor, device: torch.device, speaks: bool
) -> dict[str, Metrics]:
    """Returns each stage's metrics. The first stage is the model before training, which a preference loss takes as reference."""
    config, metrics, objective = subject.config, dict[str, Metrics](), None
    with users_mistakes():
        seed_model(config.training.seed)
        module = config.model.build_for(corpus.task, device).to(device)
    for name, change in subject.stages.items():
        change(module)
        if objective is None:
            leave_out_frozen(module)
            objective = config.objective.begin(module)
        bar = Display(len(indices), speaks)
        bar.step_name = f"{name}: sample"
        try:
            metrics[name] = _measured(config, objective, module, corpus, indices, bar)
        finally:
            bar.close()
    return metrics


@torch.no_grad()
def _measured(
    config: RunConfig, objective: Objective, module: nn.Module, corpus: Corpus, indices: Tensor, bar: Display
) -> Metrics:
    """Returns the metrics as means over all samples, weighted by tokens or whatever else the loss averages over."""
    device = next(module.parameters()).device
    size = max(1, min(config.training.batch_size, UNITS_AT_ONCE // corpus.task.units_per_sample))
    precision = safe_precision(config.training.precision_on(device), module, objective, corpus.validation)
    sums, total, done = dict[str, float](), 0.0, 0
    for some in indices.split(size * PASSES_AT_ONCE):
        bar.advance(done)
        batches = [corpus.validation.batch(part) for part in some.split(size)]
        weight = sum(objective.weight(targets) for _, targets in batches)
        with training_mode(module, False), precision.autocast(device.type):
            means = objective.evaluate_all(module, [(inputs.to(device), targets.to(device)) for inputs, targets in batches])
        sums = {name: sums.get(name, 0.0) + weight * mean for name, mean in means.items()}
        total += weight
        done += len(some)
    bar.advance(done)
    return {name: each / total for name, each in sums.items()}


def _print_metrics(metrics: dict[str, Metrics], unit: str | None, objective: Objective, display: Display) -> None:
    names = list(next(iter(metrics.values())))
    rows = [
        (stage, *(f"{own[name]:{'.1%' if name == 'accuracy' else '.4f'}}" for name in names)) for stage, own in metrics.items()
    ]
    display.table(("", *names), rows)
    tie = f"{next(iter(metrics))} is the reference, so its row is that of a tie" if objective.num_references else ""
    display.announce({"loss": "; ".join(filter(None, [f"in nats for each {unit}" if unit else "", tie]))})
