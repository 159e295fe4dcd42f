"""Builds the report's tables, and puts them and the figures into the template ``page.html``.

The tables show the runs' results, the settings in which runs differ, and each site's validation loss and rounds. The template
escapes every text that comes from a run.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.core.errors import UserError
from disttrain.core.formatting import counted_things, readable_bytes, readable_seconds
from disttrain.core.summary import label_in, worker_rows
from disttrain.recording.report import figures
from disttrain.recording.report.contributors import contributor_figures
from disttrain.recording.report.figures import COLOURS
from disttrain.recording.report.reading import VALIDATED_AT, RunRecord, read_run, read_runs
from disttrain.recording.run_folder import RunFolder, write_atomically

MOST_SPANS = 8
NOTHING = "–"
SITE_METRICS = (("loss", ".4f"), ("alone", ".4f"), ("samples", ",.0f"), ("step", ",.0f"))
"""The keys of a site's validation metrics in the summary, each with its number format."""


def site_table(run: RunRecord) -> list[tuple[str, ...]]:
    """Returns the table of sites: titles, then a row for each site. It is empty if no site has validated on its own data.

    A row has the site's metrics on its own held-out data, and the rounds to which it contributed. Empty columns are left out.
    """
    metrics = run.summary.get("site_validation")
    if not isinstance(metrics, dict) or not metrics:
        return []
    unit, spans = "round" if run.federated else "step", {str(each.worker): each.spans for each in run.rounds.contributors}
    titles = ["Site", "Validation loss", "Trained alone", "Held-out samples", f"After {unit}", f"Counted in {unit}s"]
    further = {site: _further_metrics(validation) for site, validation in metrics.items()}
    names = list(dict.fromkeys(name for values in further.values() for name in values))[:MOST_METRICS]
    rows = [[*titles[:3], *names, *titles[3:]]]
    for site in dict.fromkeys([*metrics, *spans]):
        own = RunRecord(site, [], metrics[site] if isinstance(metrics.get(site), dict) else {})
        numbers = [NOTHING if (value := own.number(key)) is None else format(value, form) for key, form in SITE_METRICS]
        values = RunRecord(site, [], further.get(site, {}))
        more = [NOTHING if (value := values.number(name)) is None else f"{value:.4g}" for name in names]
        rows.append([label_in(run.summary, site), *numbers[:2], *more, *numbers[2:], _spans_text(spans.get(site, []))])
    columns = [column for column in zip(*rows, strict=True) if set(column[1:]) != {NOTHING}]
    return list(zip(*columns, strict=True))


def _further_metrics(validation: object) -> dict[str, Any]:
    """Returns a site's metrics besides its loss. The summary may have been read from a damaged file."""
    values = validation.get("metrics") if isinstance(validation, dict) else None
    return values if isinstance(values, dict) else {}


def _spans_text(spans: Sequence[tuple[int, int]]) -> str:
    texts = [f"{start + 1}–{end}" if end > start + 1 else str(end) for start, end in spans[:MOST_SPANS]]
    more = sum(end - start for start, end in spans[MOST_SPANS:])
    return ", ".join([*texts, *[f"and {more:,} more"] * bool(more)]) or NOTHING


NAMES = ("run.name", "run.directory")
"""Settings that only name a run and do not affect its result."""
TASK = ("data.", "objective.", "model.", "partition.")
"""Settings that must be equal for losses to be comparable."""


class Column(NamedTuple):
    """A column of the summary table, which has a row for each run."""

    title: str
    value: Callable[[RunRecord], float | str | None]
    """Returns a run's value; None if it has none."""
    show: Callable[[float], str] = lambda value: f"{value:,.0f}"
    best: Callable[[Sequence[float]], float] | None = None
    """Chooses the best value, which is marked; None: no value is better than another."""
    verdict: str = ""
    """The headline for the best run; empty: none."""
    judges_quality: bool = False
    """Whether the values are comparable only among runs of the same task."""


class Cell(NamedTuple):
    title: str
    text: str
    best: bool = False


class Headline(NamedTuple):
    """A card at the top of a page: a title, a large value, and a remark below it."""

    title: str
    value: str
    more: str


def _setting(run: RunRecord, kind: str) -> str | None:
    return run.text(kind) or run.config.get(f"{kind}.name")


def _ratio(run: RunRecord, part: str, whole: str) -> float | None:
    some, all_of_it = run.number(part), run.number(whole)
    return None if some is None or not all_of_it else some / all_of_it


def _percent(value: float) -> str:
    return f"{value:.1%}" if value < 10 else f"{value:,.0f} times"


def _time(seconds: float) -> str:
    return readable_seconds(seconds) if seconds >= 60 else f"{seconds:.1f}s"


def _slow_bytes(run: RunRecord) -> str:
    """Returns the name of the bytes that cross the slow link."""
    return "wire_bytes" if run.number("host_bytes") is None else "host_bytes"


COLUMNS = (
    Column("Model", lambda run: run.text("own_model") or None),
    Column("Data", lambda run: run.text("own_data") or None),
    Column("Strategy", lambda run: run.config.get("federated.algorithm.name") or _setting(run, "strategy")),
    Column("Optimizer", lambda run: None if run.federated else _setting(run, "optimizer")),
    Column("Workers", lambda run: None if run.elastic else run.number("workers")),
    Column("Sites", lambda run: run.number("num_sites")),
    Column("Sites at the end", lambda run: run.number("workers") if run.elastic else None),
    Column("Steps", lambda run: run.number("steps", "step")),
    Column("Training loss", lambda run: run.number("final_loss", "loss"), "{:.4f}".format, min, judges_quality=True),
    Column("Validation loss", lambda run: run.number("validation_loss"), "{:.4f}".format, min, "Lowest validation loss", True),
    Column("Validated at step", lambda run: None if run.validation_step == run.number("steps", "step") else run.validation_step),
    Column("Accuracy", lambda run: run.number("validation_accuracy"), _percent, max, "Highest accuracy", True),
    Column("Sent per worker", lambda run: run.number("wire_bytes"), readable_bytes, min, "Fewest bytes"),
    Column("Sent between hosts", lambda run: run.number("host_bytes"), readable_bytes, min),
    Column("Share of DDP’s bytes", lambda run: _ratio(run, _slow_bytes(run), "ddp_wire_bytes"), _percent, min),
    Column("Sent by clients", lambda run: run.number("bytes_up"), readable_bytes, min, "Fewest bytes"),
    Column("Time", lambda run: run.number("seconds"), _time, min, "Fastest"),
    Column("Tokens/s", lambda run: _ratio(run, "tokens", "seconds"), best=max),
    Column("Waiting", lambda run: _ratio(run, "exposed_seconds", "seconds"), _percent, min),
    Column("Waiting for slower workers", lambda run: _ratio(run, "waiting_for_slower_seconds", "seconds"), _percent, min),
    Column("Memory", lambda run: run.number("peak_memory_bytes"), readable_bytes, min),
)  # fmt: skip


def summary_table(runs: Sequence[RunRecord]) -> tuple[list[list[Cell]], list[Headline]]:
    """Returns a row of cells for each run, and headlines for the main results. Columns without any value are left out."""
    columns, headlines = list[list[Cell]](), list[Headline]()
    comparable = same_task(runs)
    for column in COLUMNS:
        values = [column.value(run) for run in runs]
        numbers = [value for value in values if isinstance(value, float)]
        if all(value is None for value in values):
            continue
        ranked = column.best is not None and len(numbers) > 1 and (comparable or not column.judges_quality)
        best = column.best(numbers) if column.best and ranked else None
        title = column.title
        if title == "Sent per worker" and all(run.elastic for run in runs):
            title = "Sent by this site"
        if title == "Tokens/s":
            title = f"{counted_things(runs[0].text('unit')).capitalize()}/s"
        texts = ["–" if value is None else value if isinstance(value, str) else column.show(value) for value in values]
        marked = [best is not None and value == best and len(set(numbers)) > 1 for value in values]
        columns.append([Cell(title, text, mark) for text, mark in zip(texts, marked, strict=True)])
        if column.verdict and best is not None:
            headlines.append(_winner(column, runs[values.index(best)], texts[values.index(best)]))
        elif column.verdict and len(runs) == 1:
            headlines.append(Headline(title, texts[0], _remark(column, runs[0])))
    return [list(row) for row in zip(*columns, strict=True)], headlines


def _winner(column: Column, run: RunRecord, text: str) -> Headline:
    share = _share_of_ddp(column, run)
    return Headline(column.verdict, run.name, f"{text}, {share}" if share else text)


def _remark(column: Column, run: RunRecord) -> str:
    if column.title == "Validation loss" and run.validation_step is not None:
        return f"at step {run.validation_step:,.0f}"
    counted = "with headers and snapshots" if run.elastic and column.title == "Sent per worker" else ""
    return ", ".join(filter(None, (counted, _share_of_ddp(column, run))))


def _share_of_ddp(column: Column, run: RunRecord) -> str:
    is_compared = column.title == ("Sent per worker" if _slow_bytes(run) == "wire_bytes" else "Between hosts")
    share = _ratio(run, _slow_bytes(run), "ddp_wire_bytes") if is_compared else None
    return "" if share is None else f"{_percent(share)} of torch DDP’s"


def same_task(runs: Sequence[RunRecord]) -> bool:
    """Whether the runs' losses are comparable: they have the same data, model and objective."""
    tasks = [{key: value for key, value in run.config.items() if key.startswith(TASK)} for run in runs]
    return all(task == tasks[0] for task in tasks)


def differences(runs: Sequence[RunRecord]) -> list[tuple[str, list[str]]]:
    """Returns the settings in which the runs differ, with each run's value. A dash means that a run lacks the setting."""
    keys = dict.fromkeys(key for run in runs for key in run.config)
    rows = [(key, [run.config.get(key, "–") for run in runs]) for key in keys if key not in NAMES]
    return [(key, values) for key, values in rows if len(set(values)) > 1]


HERE = Path(__file__).parent
COMPARISON_REPORT = Path("runs/report.html")
"""The default path of a report on several runs."""
IN_OTHER_FIGURES = {
    *("step", "tokens", "loss", "validation_loss", "seconds", "payload_bytes", "wire_bytes", "exposed_seconds"),
    *("optimizer_seconds", "evaluation_seconds", "checkpoint_seconds", "bytes_up", "bytes_down"),
    *("gradient_evaluations", "samples_scored", "virtual_seconds", VALIDATED_AT),
}
OPTIMIZER_METRICS = ("learning_rate", "gradient_norm", "tokens_per_second", "skipped_steps")
"""The keys of records that do not come from the strategy. Their figures are in the optimizer's section."""
LABELS = {
    "validation_accuracy": "accuracy (share)",
    "gradient_norm": "norm of the gradient",
    "tokens_per_second": "tokens or samples per second",
    "consensus_distance": "consensus distance (mean square)",
}
MOST_METRICS = 36
"""The maximum number of metric figures. A script may record any number of metrics, but the page must stay readable."""


def draw_pictures(folder: RunFolder) -> None:
    """Writes ``report.html`` and ``loss.png`` of a run that has ended. Draws nothing for a run without records."""
    if folder.metrics.exists() and folder.metrics.stat().st_size:
        run = read_run(folder.path)
        figures.plot_losses([run], folder.loss_plot)
        write_report([run], folder.report)


def report_on(paths: Sequence[Path], output: Path | None) -> Path:
    """Implements ``disttrain report``: writes the page about runs that have ended or are still going on; returns its path."""
    runs = read_runs(paths)
    target = output or (RunFolder(paths[0]).report if len(paths) == 1 else COMPARISON_REPORT)
    if target.is_dir():
        raise UserError(f"--output {target} is a folder: name a file, such as {target / 'report.html'}")
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        write_report(runs, target)
    except OSError as error:
        raise UserError(f"{target} cannot be written: {error.strerror or error}; choose another place by --output") from None
    return target


def write_report(runs: Sequence[RunRecord], path: Path) -> None:
    write_atomically(path, render(runs).encode("utf-8", "replace").decode("utf-8"))  # file names may not be valid text


def render(runs: Sequence[RunRecord]) -> str:
    return fill("page.html", **_contents(runs))


def fill(template: str, **contents: Any) -> str:
    """Renders one of this folder's templates, and escapes the texts in ``contents``."""
    return _templates().get_template(template).render(**contents)


@cache
def _templates() -> Any:
    from jinja2 import Environment, FileSystemLoader, StrictUndefined

    return Environment(
        loader=FileSystemLoader(HERE), autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )


def _contents(runs: Sequence[RunRecord]) -> dict[str, Any]:
    rows, headlines = summary_table(runs)
    chips = [(run.name, COLOURS[index % len(COLOURS)]) for index, run in enumerate(runs)]
    return {
        "title": runs[0].name if len(runs) == 1 else f"{len(runs)} runs compared",
        "chips": chips,
        "unfinished": [(run.name, run.text("status", "not finished")) for run in runs if run.text("status") != "finished"],
        "emulated": [run.name for run in runs if run.text("compute") == "emulated"],
        "elastic": any(run.elastic for run in runs),
        "comparable": same_task(runs),
        "headlines": headlines,
        "rows": list(zip(chips, rows, strict=True)),
        "sections": [(title, each) for title, each in _sections(runs) if each],
        "workers": [(run.name, own) for run in runs if (own := worker_rows(run.summary))],
        "sites": [(run.name, table) for run in runs if (table := site_table(run))],
        "left_out": _metrics(runs)[MOST_METRICS:],
        "differences": differences(runs) if len(runs) > 1 else [],
        "configs": [(run.name, run.config) for run in runs],
    }


def _sections(runs: Sequence[RunRecord]) -> Iterable[tuple[str, list[figures.Figure]]]:
    yield "Loss", figures.loss_figures(runs)
    yield "Time and bytes", figures.split_figure(runs) + figures.bytes_figure(runs)
    yield "Who trained", contributor_figures(runs)
    keys = _metrics(runs)[:MOST_METRICS]
    validation = [key for key in keys if key.startswith(("validation_", "mean_model_"))]
    common = [key for key in keys if key in OPTIMIZER_METRICS]
    own = [key for key in keys if key not in validation and key not in common]
    yield "Validation", figures.metric_figures(runs, validation, LABELS)
    yield "Of the rounds" if all(run.federated for run in runs) else "Of the strategy", figures.metric_figures(runs, own, LABELS)
    yield "Of the optimizer", figures.metric_figures(runs, common, LABELS)


def _metrics(runs: Sequence[RunRecord]) -> list[str]:
    """Returns the metrics that get a figure of their own: they are drawn nowhere else, and change in the course of a run."""
    keys = dict.fromkeys(key for run in runs for record in run.records for key in record if key not in IN_OTHER_FIGURES)
    return [key for key in keys if any(len({record[key] for record in run.records if key in record}) > 1 for run in runs)]
