"""Plots which site contributed to which exchange of an elastic run. A loss curve alone does not show a missing host."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from disttrain.recording.report.figures import COLOURS, INCHES, Figure, to_svg
from disttrain.recording.report.reading import RunRecord
from disttrain.recording.report.rounds import Contributor

MOST_ROWS = 48
MOST_BARS = 300
"""A gap narrower than 1 / MOST_BARS of the axis would be invisible, so it is closed. The labels' percentages stay exact."""

Spans = Sequence[tuple[int, int]]


def contributor_figures(runs: Sequence[RunRecord]) -> list[Figure]:
    figures = []
    for index, run in enumerate(runs):
        if not run.rounds.contributors:
            continue
        shown = sorted(sorted(run.rounds.contributors, key=lambda each: -each.rounds)[:MOST_ROWS], key=lambda each: each.worker)
        note = f"Each site's share of {run.rounds.count:,} exchanges. If the model travels in fragments, each is an exchange."
        if run.federated:
            note = f"Each site's share of {run.rounds.count:,} rounds."
        if run.rounds.unseen:
            note += " Grey: exchanges that this host has not seen."
        if hidden := len(run.rounds.contributors) - len(shown):
            note += f" {hidden} sites with fewer exchanges are not drawn."
        svg = to_svg(partial(_draw, run, shown, COLOURS[index % len(COLOURS)]), (INCHES[0], max(1.6, 0.8 + 0.3 * len(shown))))
        figures.append(Figure("Contributors" if len(runs) == 1 else f"Contributors of {run.name}", svg, note))
    return figures


def _draw(run: RunRecord, shown: Sequence[Contributor], colour: str, axes: Any) -> None:
    labels = [f"{each.worker} {short(each.host)} ({each.rounds / run.rounds.count:.0%})" for each in shown]
    draw_bars([(label, {colour: each.spans}) for label, each in zip(labels, shown, strict=True)], axes, run.rounds.unseen)


def draw_bars(rows: Sequence[tuple[str, Mapping[str, Spans]]], axes: Any, unseen: Spans = ()) -> None:
    """Draws a row of bars for each label, from its spans of steps by colour. The spans ``unseen`` are grey behind all rows."""
    narrowest = max((end for _, bars in rows for spans in bars.values() for _, end in spans), default=0) / MOST_BARS
    for row, (_, bars) in enumerate(rows):
        for colour, spans in bars.items():
            if spans:
                axes.broken_barh(_bars(spans, narrowest), (row - 0.3, 0.6), color=colour, linewidth=0.5)
    axes.broken_barh(_bars(unseen, narrowest), (-0.5, len(rows)), color="#d5d9de", linewidth=0, zorder=0)
    axes.set_yticks(range(len(rows)), [label for label, _ in rows])
    axes.set_ylim(len(rows) - 0.5, -0.5)
    axes.set_xlabel("step")
    axes.margins(x=0.01)
    axes.grid(False, axis="y")
    axes.tick_params(axis="y", length=0)


def _bars(spans: Spans, narrowest: float) -> list[tuple[int, int]]:
    """Returns each bar's start and width, after closing the gaps below ``narrowest``."""
    joined: list[tuple[int, int]] = []
    for start, end in spans:
        if joined and start - joined[-1][1] < narrowest:
            start = joined.pop()[0]
        joined.append((start, end))
    return [(start, end - start) for start, end in joined]


def short(host: str, longest: int = 14) -> str:
    """Makes a host's name printable, and cuts out its middle if it is too long for a label."""
    host = "".join(character if character.isprintable() else "?" for character in host)
    return host if len(host) <= longest else f"{host[: longest // 2 - 1]}…{host[-longest // 2 :]}"
