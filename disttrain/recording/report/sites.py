"""The report's table of sites: each one's loss on its own held-out data, and the rounds in which it has counted."""

from collections.abc import Sequence

from disttrain.recording.report.reading import RunRecord
from disttrain.recording.sites import label_in

MOST_SPANS = 8
NOTHING = "–"
FIGURES = (("loss", ".4f"), ("alone", ".4f"), ("samples", ",.0f"), ("step", ",.0f"))


def site_table(run: RunRecord) -> list[tuple[str, ...]]:
    """Returns the titles and a row for each site, without empty columns; nothing if no site has a figure of its own."""
    figures = run.summary.get("site_validation")
    if not isinstance(figures, dict) or not figures:
        return []
    unit, spans = "round" if run.federated else "step", {str(each.worker): each.spans for each in run.rounds.contributors}
    titles = ["Site", "Validation loss", "Trained alone", "Held-out samples", f"After {unit}", f"Counted in {unit}s"]
    rows = [titles]
    for site in dict.fromkeys([*figures, *spans]):
        own = RunRecord(site, [], figures[site] if isinstance(figures.get(site), dict) else {})
        numbers = [NOTHING if (value := own.number(key)) is None else format(value, form) for key, form in FIGURES]
        rows.append([label_in(run.summary, site), *numbers, _spans_text(spans.get(site, []))])
    columns = [column for column in zip(*rows, strict=True) if set(column[1:]) != {NOTHING}]
    return list(zip(*columns, strict=True))


def _spans_text(spans: Sequence[tuple[int, int]]) -> str:
    texts = [f"{start + 1}–{end}" if end > start + 1 else str(end) for start, end in spans[:MOST_SPANS]]
    more = sum(end - start for start, end in spans[MOST_SPANS:])
    return ", ".join([*texts, *[f"and {more:,} more"] * bool(more)]) or NOTHING
