"""The sentences below a comparison's table: what the figures show, and how far they can be trusted."""

import math
from collections.abc import Iterator, Sequence

from disttrain.cli.comparing.rates import MOST_FACTOR
from disttrain.cli.comparing.results import MOST_DOUBLINGS, ComparisonResults, RowResult
from disttrain.cli.comparing.rows import ALONE, DDP, LOCAL_STEPS
from disttrain.cli.comparing.study import Conditions

Note = tuple[str, str]
"""A label of one word, and a sentence."""
LOG = "trainings.log"
"""The file with the messages and tracebacks of all trainings."""
SAME_BYTES = 0.95
"""A row that sends this share of DDP's bytes saves none."""
FEW_SAMPLES = 16
"""Losses on fewer held-out samples get a note. The difference between seeds does not show how much the samples matter."""


def notes_on(results: ComparisonResults, conditions: Conditions) -> list[Note]:
    rows = [row for row in results.rows if row.loss is not None and row.is_comparable]
    return [
        *_failures(results),
        *_harm(results, rows),
        *_unsearched_rates(results, conditions),
        *_noise(results, rows),
        *_details(results, rows),
        *_inequalities(results, rows),
        *_method(results, conditions),
    ]


def listed(rows: Sequence[RowResult]) -> str:
    names = [f"'{row.name}'" if " " in row.name else row.name for row in rows]
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def _failures(results: ComparisonResults) -> Iterator[Note]:
    for row in results.rows:
        if row.status == "diverged":
            everywhere = len(row.search) > 1 and all(loss is None for _, loss in row.search)
            rates = f" at every rate from {row.search[0][0]:.3g} to {row.search[-1][0]:.3g}" if everywhere else ""
            yield row.status, f"{listed([row])}{rates}: {row.reason}"
        elif row.reason:
            yield row.status, f"{listed([row])}: {row.reason}" + f". See {LOG}" * (row.status == "failed")


def _harm(results: ComparisonResults, rows: Sequence[RowResult]) -> Iterator[Note]:
    alone, ddp, noise = results[ALONE], results[DDP], results.noise or 0.0
    if alone.loss is None or ddp.loss is None:
        return
    if alone.loss - ddp.loss <= noise:
        yield "gain", "in so few steps, ddp is not clearly better than one worker alone, so quality means nothing: raise --steps"
    for row in (each for each in rows if each.workers != 1 and each is not ddp):
        assert row.loss is not None
        if row.loss > max(alone.loss, ddp.loss) + noise:
            yield "harm", f"{listed([row])} ends worse than one worker alone, with {row.loss:.3f} against {alone.loss:.3f}"
        elif ddp.loss + noise < alone.loss < row.loss + noise:
            yield "harm", f"{listed([row])} ends no better than one worker alone, with {row.loss:.3f} against {alone.loss:.3f}"
    others = [row for row in rows if row is not ddp and row.optimizer == ddp.optimizer]
    if wasteful := [row for row in others if (row.sent_bytes or 0) >= SAME_BYTES * (ddp.sent_bytes or 0) > 0]:
        yield "bytes", f"{listed(wasteful)} {'send' if len(wasteful) > 1 else 'sends'} about as much as ddp, or more"


def _unsearched_rates(results: ComparisonResults, conditions: Conditions) -> Iterator[Note]:
    """Yields a note for each row that has lost the config's rate together with its optimizer, and has searched no other."""
    own = conditions.own.optimizer
    for row in () if conditions.searches else results.rows:
        if row.rate is not None and row.optimizer != own.name:
            rate = f"{listed([row])} has {row.optimizer} at {row.rate:.3g}, and not the config's {own.name} at {own.lr:.3g}"
            yield "rate", f"{rate}. Its loss may be due to that rate: let compare search for one, without --keep-rate"


def _noise(results: ComparisonResults, rows: Sequence[RowResult]) -> Iterator[Note]:
    if (noise := results.noise) is None or len(rows) < 2:
        return
    groups: list[list[RowResult]] = []
    for row in sorted(rows, key=lambda row: row.loss or 0.0):
        if groups and (row.loss or 0.0) - (groups[-1][0].loss or 0.0) < noise:
            groups[-1].append(row)
        else:
            groups.append([row])
    ties = "; ".join(listed(group) for group in groups if len(group) > 1)
    verdict = f"These rows differ by less: {ties}" if ties else "All rows differ by more"
    yield "noise", f"two seeds of a row differ by about {noise:.2g} in loss. {verdict}"


def as_fast_as_the_winner(results: ComparisonResults) -> list[RowResult]:
    """Returns the other rows that would win if their loss were lower by the noise."""
    winner = results.winner
    if winner is None or winner.seconds_to_ddp_loss is None:
        return []
    lucky = ((row, results.seconds_to_ddp_loss(row, results.noise or 0.0)) for row in results.rows if row is not winner)
    return [row for row, seconds in lucky if seconds is not None and seconds <= winner.seconds_to_ddp_loss]


def _details(results: ComparisonResults, rows: Sequence[RowResult]) -> Iterator[Note]:
    for row in rows:
        yield from (("warning", f"{listed([row])}: {warning}") for warning in row.warnings)
        if "period" in row.metrics and "delay" in row.metrics:
            has_rounds = row.metrics["period"] > 1
            gradients = "gradients in every step" + ", applied a step later" * bool(row.metrics["delay"])
            choice = f"rounds of {row.metrics['period']:g} steps" if has_rounds else gradients
            caveat = ". If a real run finds a faster link and uses gradients, lower its rate to that of ddp"
            needs_caveat = row is results.winner and has_rounds and (row.rate or 0.0) > (results[DDP].rate or math.inf)
            yield "choice", f"on this link, {listed([row])} uses {choice}" + caveat * needs_caveat
    if at_edge := [row for row in rows if row.rate_factor in (MOST_FACTOR, 1 / MOST_FACTOR)]:
        yield "rate", f"the search has ended at its limit for {listed(at_edge)}: a rate beyond it may be better"


def _inequalities(results: ComparisonResults, rows: Sequence[RowResult]) -> Iterator[Note]:
    """Yields what differs between rows besides their strategies, and so limits what their losses say."""
    ddp = results[DDP]
    if longer := [row for row in rows if not _has_samples_of(row, ddp)]:
        yield "samples", f"a worker of {listed(longer)} trains on another number of samples than one of ddp"
    if fewer := [row for row in rows if row.validated_samples != ddp.validated_samples]:
        fix = "Hold out at least one whole batch, and let the rows' batch sizes divide it"
        yield "samples", f"the loss of {listed(fewer)} is not on the same held-out samples as that of ddp. {fix}"
    clearly_better = (ddp.loss or 0.0) - (results.noise or 0.0)
    strategies = [row for row in rows if row.optimizer == ddp.optimizer and row.workers != 1]
    if ahead := [row for row in strategies if (row.loss or 0.0) < clearly_better]:
        cause = "A strategy's own momentum can do that, and may help one worker too"
        yield "gain", f"the loss of {listed(ahead)} is below that of ddp. {cause}"
    if others := [row for row in rows if row.optimizer != results[DDP].optimizer and row.workers != 1 and row.share is not None]:
        example = f"To see what it gives one worker, add --row 'alone {others[0].optimizer}'"
        yield "optimizer", f"the quality of {listed(others)} includes the effect of another optimizer. {example}"
    if foreign := [row for row in results.rows if not row.is_comparable]:
        yield "loss", f"that of {listed(foreign)} is on other data or of another objective, so it is not compared"


def _has_samples_of(row: RowResult, ddp: RowResult) -> bool:
    """Whether a row has DDP's batch and steps. Those of a federated row are rounded to whole rounds."""
    return row.batch_size == ddp.batch_size and abs((row.steps or 0) - (ddp.steps or 0)) < LOCAL_STEPS


def _method(results: ComparisonResults, conditions: Conditions) -> Iterator[Note]:
    if results[DDP].loss is None:
        yield "time", "without the loss of ddp, there is no quality and no winner"
    elif results.gain_of_doubling is None:
        yield "time", "ddp gains no more than the noise from twice the steps, so only rows that have its loss get a time"
    else:
        gain = f"twice the steps lower a loss by {results.gain_of_doubling:.2g}, as they do for ddp"
        yield (
            "time",
            f"the last column assumes that {gain}. Rows that would need over {2**MOST_DOUBLINGS} times the steps have none",
        )
    if (samples := results[DDP].validated_samples or FEW_SAMPLES) < FEW_SAMPLES:
        fix = "hold out more data, or raise training.validation_batches"
        yield "validation", f"the losses are on only {samples} held-out sample{'s' * (samples > 1)}: {fix}"
    if conditions.own.training.sharding == "full":
        yield "sharding", (
            "these rows have a whole model on each worker. Under training.sharding=full, weights travel too, and a strategy may "
            "have no rounds and no delay: `disttrain plan` predicts its steps"
        )  # fmt: skip
    elif conditions.own.is_sharded:
        yield "sharding", (
            "each worker is a host, and the command below starts only one. ddp is timed as if each host had a whole model: "
            "under training.sharding=fsdp, it shards the model across hosts, which is not predicted"
        )  # fmt: skip
    whole = conditions.own.training.steps
    length = f"these trainings have {conditions.steps:,} steps" + f", and yours has {whole:,}" * (whole != conditions.steps)
    yield "caution", (
        f"a short run may mislead: {length}. Long rounds cost more in a short run than in a long one, and its best rate is "
        "often higher. Check a close call with more --steps"
    )  # fmt: skip
