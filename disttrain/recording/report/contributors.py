"""The report's picture of who contributed to which exchange of an elastic run. A loss curve does not show a missing host.

Reads ``rounds.jsonl``, in which a host of an elastic run notes the contributors of every round.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.recording.report.figures import COLOURS, INCHES, Figure, to_svg
from disttrain.recording.report.reading import RunRecord
from disttrain.recording.run_folder import RunFolder, read_metrics

_LARGEST = 2**53


@dataclass
class Contributor:
    """A worker, the number of rounds with its contribution, and the spans of steps that these cover."""

    worker: int
    host: str
    rounds: int = 0
    spans: list[tuple[int, int]] = field(default_factory=list)


@dataclass(frozen=True)
class RecordedRounds:
    """``unseen`` are the spans of steps whose rounds the host has skipped, by loading a snapshot."""

    count: int = 0
    contributors: list[Contributor] = field(default_factory=list)
    unseen: list[tuple[int, int]] = field(default_factory=list)


class _Round(NamedTuple):
    number: int
    step: int
    workers: tuple[tuple[int, str], ...]


def read_rounds(folder: Path) -> RecordedRounds:
    """Returns the rounds that count: a resume replaces those after its checkpoint. Lines that make no sense are skipped."""
    rounds: list[_Round] = []
    for each in _lines(RunFolder(folder).rounds):
        has_resumed = bool(rounds) and (each.number <= rounds[-1].number or each.step < rounds[-1].step)
        while has_resumed and rounds and rounds[-1].step >= each.step:
            rounds.pop()
        rounds.append(each)
    contributors: dict[tuple[int, str], Contributor] = {}
    unseen = []
    before = _Round(0, 0, ())
    for each in rounds:
        start = before.step
        if (skipped := each.number - before.number - 1) > 0:
            start = each.step - (each.step - before.step) // (skipped + 1)
            unseen.append((before.step, start))
        for key in each.workers:
            _extend(contributors.setdefault(key, Contributor(*key)), start, each.step)
        before = each
    return RecordedRounds(len(rounds), list(contributors.values()), unseen)


def _extend(contributor: Contributor, start: int, end: int) -> None:
    contributor.rounds += 1
    if contributor.spans and contributor.spans[-1][1] == start:
        start = contributor.spans.pop()[0]
    contributor.spans.append((start, end))


def _lines(path: Path) -> Iterator[_Round]:
    hosts: dict[str, Any] = {}
    known: dict[Any, Any] = {}  # so that the rounds of a long run share their tuples
    with suppress(OSError):
        for line in read_metrics(path):
            number, step, workers = (line.get(key) for key in ("round", "step", "contributors"))
            if isinstance(line.get("hosts"), dict):
                hosts |= line["hosts"]
            if isinstance(line.get("names"), dict):  # a site's name says more than its host
                hosts |= {site: name for site, name in line["names"].items() if name}
            if isinstance(workers, list) and all(type(each) is int and 0 <= each < _LARGEST for each in (number, step, *workers)):
                named = tuple((worker, str(hosts.get(str(worker), ""))) for worker in dict.fromkeys(workers))
                yield _Round(line["round"], line["step"], known.setdefault(named, named))


MOST_ROWS = 48
MOST_BARS = 300
"""Gaps that are narrower than this part of the axis cannot be seen, so they are closed. The shares stay exact."""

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
    """Draws rows that each have a label, and spans of steps by their colour. ``unseen`` is grey behind all rows."""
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
    """Returns each bar's start and width."""
    joined: list[tuple[int, int]] = []
    for start, end in spans:
        if joined and start - joined[-1][1] < narrowest:
            start = joined.pop()[0]
        joined.append((start, end))
    return [(start, end - start) for start, end in joined]


def short(host: str, longest: int = 14) -> str:
    host = "".join(character if character.isprintable() else "?" for character in host)
    return host if len(host) <= longest else f"{host[: longest // 2 - 1]}…{host[-longest // 2 :]}"
