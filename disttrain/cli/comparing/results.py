"""The figures of a comparison: each row's loss, bytes, share of DDP's gain, and time to DDP's loss.

**The time to DDP's loss.** A curve does not show when a row would have that loss, because the learning rate decays at its end.
But the final loss falls about evenly with each doubling of the steps, and a run of ``ddp`` with half the steps shows by how much.
A row that ends so far above ``ddp`` is taken to need twice the steps.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import combinations
from statistics import fmean, median

from disttrain.cli.comparing.jobs import Failure, Predicted, Trained
from disttrain.cli.comparing.rates import rate_of
from disttrain.cli.comparing.rows import ALONE, DDP, steps_of
from disttrain.cli.comparing.study import RowTrainings, Study

MOST_DOUBLINGS = 4
MOST_HALVINGS = 2
"""The limits of the extrapolation. A row that needs more steps has no time, and one that needs fewer gets these."""


def share_of_gain(alone: float, ddp: float, ours: float) -> float:
    """Returns the share of DDP's gain over one worker that a loss keeps: 1 is as good as DDP, and below 0 is harm."""
    return (alone - ours) / (alone - ddp)


@dataclass
class RowResult:
    """The figures of one row, as ``--json`` prints them. Those that are not known are None."""

    name: str
    status: str
    """One of finished, diverged, refused, failed and unfinished."""
    reason: str = ""
    workers: int | None = None
    steps: int | None = None
    optimizer: str | None = None
    rate: float | None = None
    rate_factor: float | None = None
    search: list[tuple[float, float | None]] = field(default_factory=list)
    """Each rate that was tried on the search's seed, with its loss; None if it has diverged."""
    loss: float | None = None
    losses: list[float] = field(default_factory=list)
    """The loss of each of the table's seeds. ``loss`` is their mean."""
    loss_of_other_seed: float | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    """The last record of the first seed."""
    batch_size: int | None = None
    """The samples of one worker's step."""
    validated_samples: int | None = None
    is_comparable: bool = True
    """Whether data and objective are the config's, so that the loss can be compared."""
    share: float | None = None
    sent_bytes: int | None = None
    """The bytes that a worker sends to other hosts."""
    seconds: float | None = None
    """The predicted time of the row's steps, with the last exchanges."""
    ending_seconds: float = 0.0
    steps_to_ddp_loss: float | None = None
    seconds_to_ddp_loss: float | None = None
    curve: list[tuple[float, float]] = field(default_factory=list)
    """The predicted time and the loss of each validation."""
    warnings: list[str] = field(default_factory=list)
    config: str | None = None
    """The file with the row's config."""


@dataclass
class ComparisonResults:
    rows: list[RowResult]
    noise: float | None
    """The usual difference between the losses of two seeds: the median of all rows'."""
    gain_of_doubling: float | None
    """The loss that ``ddp`` gains with twice the steps; None if that is not known to exceed the noise."""

    def __getitem__(self, name: str) -> RowResult:
        return next(row for row in self.rows if row.name == name)

    @property
    def winner(self) -> RowResult | None:
        """The row that is predicted to reach DDP's loss first."""
        timed = [row for row in self.rows if row.seconds_to_ddp_loss is not None]
        return min(timed, key=lambda row: row.seconds_to_ddp_loss or 0.0, default=None)

    def steps_to_ddp_loss(self, row: RowResult, luck: float = 0.0) -> float | None:
        """Returns the steps after which a row would have DDP's loss, if its own were lower by ``luck``; None if not known."""
        target = self[DDP].loss
        if target is None or row.loss is None or row.steps is None or not row.is_comparable:
            return None
        behind = row.loss - luck - target
        if self.gain_of_doubling is None:
            return row.steps if behind <= (self.noise or 0.0) else None
        doublings = behind / self.gain_of_doubling
        return row.steps * 2 ** max(doublings, -MOST_HALVINGS) if doublings <= MOST_DOUBLINGS else None

    def seconds_to_ddp_loss(self, row: RowResult, luck: float = 0.0) -> float | None:
        steps = self.steps_to_ddp_loss(row, luck)
        if steps is None or row.seconds is None or not row.steps:
            return None
        return (row.seconds - row.ending_seconds) * steps / row.steps + row.ending_seconds


def results_of(study: Study) -> ComparisonResults:
    """Returns the figures of all rows, as far as their trainings have ended."""
    rows = [
        _result_of(study, study.trainings[row.name])
        if row.name in study.trainings
        else _failed(row.name, study.refused[row.name])
        for row in study.rows
    ]
    noise = _noise_of(rows)
    results = ComparisonResults(rows, noise, _gain_of_doubling(study, rows, noise))
    alone, ddp = results[ALONE].loss, results[DDP].loss
    for row in rows:
        if alone is not None and ddp is not None and alone > ddp and row.loss is not None and row.is_comparable:
            row.share = share_of_gain(alone, ddp, row.loss)
        row.steps_to_ddp_loss = results.steps_to_ddp_loss(row)
        row.seconds_to_ddp_loss = results.seconds_to_ddp_loss(row)
    return results


def _failed(name: str, failure: Failure) -> RowResult:
    return RowResult(name, failure.status, failure.reason)


def _result_of(study: Study, row: RowTrainings) -> RowResult:
    rate = rate_of(row.config)
    searched = {factor: study.runner.outcome(job) for factor, job in sorted(row.search.items())}
    finals = [study.runner.outcome(job) for job in row.finals]
    failure = next((each for each in [row.factor, *finals] if isinstance(each, Failure)), None)
    result = RowResult(row.row.name, "unfinished") if failure is None else _failed(row.row.name, failure)
    _add_settings(result, study, row)
    result.search = [(rate * each, getattr(outcome, "loss", None)) for each, outcome in searched.items() if outcome is not None]

    trained = [each for each in finals if isinstance(each, Trained)]
    if not isinstance(row.factor, float) or len(trained) < len(finals):
        return result
    first_seed = trained[0]
    result.status = "finished"
    result.rate = rate * row.factor
    result.rate_factor = row.factor
    result.losses = [each.loss for each in trained]
    result.loss = fmean(result.losses)
    result.loss_of_other_seed = getattr(searched[row.factor], "loss", None)
    result.metrics = {key: value for key, value in first_seed.records[-1].items() if isinstance(value, int | float)}

    result.warnings = list(first_seed.warnings)
    for factor, outcome in searched.items():
        if isinstance(outcome, Failure) and outcome.status != "diverged":
            result.warnings.append(f"the rate {rate * factor:.3g} could not be tried: {outcome.reason}")
    if row.config.federated is None:
        _add_simulated_times(result, study, row, first_seed)
    else:
        _add_federated_times(result, study, row, first_seed)
    return result


def _add_settings(result: RowResult, study: Study, row: RowTrainings) -> None:
    """Adds what is known before any training."""
    config = row.config
    if config.federated is None:
        result.batch_size = config.training.batch_size // row.workers
        result.optimizer = config.optimizer.name
    else:
        result.batch_size = config.federated.batch_size
        result.optimizer = "sgd" if config.federated.optimizer is None else config.federated.optimizer.name
    result.workers = row.workers
    result.steps = steps_of(config)
    result.validated_samples = row.validated_samples
    own = study.conditions.own
    result.is_comparable = (config.data, config.objective) == (own.data, own.objective)


def _add_simulated_times(result: RowResult, study: Study, row: RowTrainings, trained: Trained) -> None:
    result.sent_bytes = trained.summary["wire_bytes"]
    assert row.prediction is not None
    predicted = study.runner.outcome(row.prediction)
    if isinstance(predicted, Failure):
        result.warnings = [*result.warnings, f"its time cannot be predicted: {predicted.reason}"]
    elif isinstance(predicted, Predicted):
        by_step, ending_seconds, ending_bytes = predicted.times
        further_bytes = trained.summary["ending_bytes"] - ending_bytes  # the number of last exchanges may depend on the weights
        result.ending_seconds = max(0.0, ending_seconds + further_bytes / study.conditions.link.bytes_per_second)
        result.seconds = by_step[-1] + result.ending_seconds
        result.curve = [(by_step[step - 1] if step < len(by_step) else result.seconds, loss) for step, loss in trained.curve]


def _add_federated_times(result: RowResult, study: Study, row: RowTrainings, trained: Trained) -> None:
    """A client downloads, computes and uploads in turn. The server's link is taken to be fast enough for all clients."""
    link, batch_size = study.conditions.link, study.conditions.own.training.batch_size
    for record in trained.records:
        sending = (record["bytes_up"] + record["bytes_down"]) / row.workers / link.bytes_per_second
        computing = record["gradient_evaluations"] / batch_size * row.step_seconds
        result.seconds = computing + sending + 2 * record["step"] * link.latency_seconds
        result.sent_bytes = record["bytes_up"] // row.workers
        if record.get("validation_loss") is not None:
            result.curve.append((result.seconds, record["validation_loss"]))


def _noise_of(rows: Sequence[RowResult]) -> float | None:
    by_row = [[each for each in (*row.losses, row.loss_of_other_seed) if each is not None] for row in rows if row.is_comparable]
    differences = [fmean(abs(one - other) for one, other in combinations(losses, 2)) for losses in by_row if len(losses) > 1]
    return median(differences) if differences else None


def _gain_of_doubling(study: Study, rows: Sequence[RowResult], noise: float | None) -> float | None:
    ddp = next(row for row in rows if row.name == DDP)
    half = study.trainings[DDP].half if ddp.losses else None
    shorter = None if half is None else study.runner.outcome(half)
    if not isinstance(shorter, Trained) or ddp.steps is None:
        return None
    gain = (shorter.loss - ddp.losses[0]) / math.log2(ddp.steps / (ddp.steps // 2))
    return gain if gain > (noise or 0.0) else None
