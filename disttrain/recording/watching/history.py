"""The course of a run in bounded memory. Neighbouring exchanges are joined, the more the longer the run is."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from disttrain.elastic.protocol.messages import Record, Validation
from disttrain.elastic.protocol.sites import Seat

RECENT_ROUNDS = 50
"""So many of the newest records are kept whole."""
MOST_STRETCHES = 160
"""A curve has at most so many points."""

Part = Literal["counted", "late", "left_out"]
"""A site's part in an exchange."""
Points = list[tuple[int, float]]
"""Steps, each with a value."""


class Share(NamedTuple):
    """One worker's share of an exchange. The bytes are those of payloads, without headers and snapshots."""

    worker: int
    part: Part
    sent_bytes: int
    received_bytes: int
    loss: float | None = None
    validation: Validation | None = None


class Span(NamedTuple):
    start: int
    end: int
    part: Part


def shares_of(record: Record) -> Iterator[Share]:
    """Yields the workers that have had a part in an exchange. Each fetches the mean, or else all payloads of others."""
    size = max((each.size for each in record.contributions), default=0)
    senders = [*record.contributors, *(each.worker for each in record.refused)]

    def share(worker: int, part: Part) -> Share:
        sent = size * (part != "late")
        return Share(worker, part, sent, record.mean.size if record.mean else size * len(senders) - sent)

    for each in record.contributions:
        figure = each.progress.validation
        has_figure = figure is not None and finite(figure.loss) is not None
        yield share(each.worker, "counted")._replace(loss=finite(each.progress.loss), validation=figure if has_figure else None)
    yield from (share(each.worker, "left_out") for each in record.refused)
    yield from (share(worker, "late") for worker in record.late.keys() - set(senders))


def finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


def pooled(figures: Iterable[Validation]) -> tuple[int, float] | None:
    """Returns the newest step of the sites' figures, and the loss of all their held-out samples together.

    A figure without samples was measured on data that all sites share. Of these, only the newest count.
    """
    known = [(each.step, each.samples, each.loss) for each in figures if each.loss is not None]
    if not known:
        return None
    newest = max(step for step, _, _ in known)
    parts = [(samples, loss) for _, samples, loss in known if samples] or [(1, loss) for step, _, loss in known if step == newest]
    return newest, sum(weight * loss for weight, loss in parts) / sum(weight for weight, _ in parts)


@dataclass
class _Stretch:
    """Sums over neighbouring exchanges. ``sums`` and ``counts`` have a name and a site as their key; None is the run."""

    step: int = 0
    sums: dict[tuple[str, int | None], float] = field(default_factory=dict)
    counts: Counter[tuple[str, int | None]] = field(default_factory=Counter)
    figures: dict[int, Validation] = field(default_factory=dict)

    def add(self, name: str, site: int | None, value: float | None, weight: int) -> None:
        if value is not None:
            self.sums[name, site] = self.sums.get((name, site), 0.0) + weight * value
            self.counts[name, site] += weight

    def note(self, site: int, figure: Validation) -> None:
        if site not in self.figures or self.figures[site].step <= figure.step:
            self.figures[site] = figure

    def absorb(self, other: "_Stretch") -> None:
        self.step = max(self.step, other.step)
        for key, count in other.counts.items():
            self.add(*key, other.sums[key] / count, count)
        for site, figure in other.figures.items():
            self.note(site, figure)

    def part_of(self, site: int) -> Part | None:
        """Returns the site's usual part; None if that is absence. Being left out is rare and grave, so it always shows."""
        if self.counts["left_out", site]:
            return "left_out"
        counted, late = self.counts["counted", site], self.counts["late", site]
        if 2 * (counted + late) < self.counts["exchange", None]:
            return None
        return "late" if late > counted else "counted"


class History:
    """Takes records in any order, each once.

    Attributes:
        num_read: the records so far.
        width: the number of exchanges in a point of a curve.
        recent: the newest records, by their numbers.
        sent_bytes, received_bytes: each site's totals.
    """

    def __init__(self) -> None:
        self.num_read = 0
        self.width = 1
        self.recent: dict[int, Record] = {}
        self.sent_bytes = Counter[int]()
        self.received_bytes = Counter[int]()
        self._stretches: dict[int, _Stretch] = {}

    def add(self, record: Record, seats: Sequence[Seat], weight: int = 1) -> None:
        """Adds a record that stands for ``weight`` exchanges, of which the others are not read."""
        self.num_read += 1
        self.recent[record.number] = record
        oldest = max(self.recent) - RECENT_ROUNDS
        self.recent = {number: each for number, each in self.recent.items() if number > oldest}
        stretch = self._stretch_of(record.number)
        stretch.step = max(stretch.step, record.step)
        stretch.add("exchange", None, 1, weight)
        stretch.add("loss", None, finite(record.loss), weight)
        for share in (each for each in shares_of(record) if each.worker < len(seats)):
            site = seats[share.worker].number
            self.sent_bytes[site] += weight * share.sent_bytes
            self.received_bytes[site] += weight * share.received_bytes
            stretch.add(share.part, site, 1, weight)
            stretch.add("loss", site, share.loss, weight)
            if share.part == "counted":
                stretch.add("sent", None, share.sent_bytes, weight)
                stretch.add("received", None, share.received_bytes, weight)
            if share.validation is not None:
                stretch.note(site, share.validation)

    def _stretch_of(self, number: int) -> _Stretch:
        while number > self.width * MOST_STRETCHES:
            self.width *= 2
            narrow, self._stretches = self._stretches, {}
            for index, stretch in narrow.items():
                self._stretches.setdefault(index // 2, _Stretch()).absorb(stretch)
        return self._stretches.setdefault((number - 1) // self.width, _Stretch())

    def _in_order(self) -> list[_Stretch]:
        return [self._stretches[index] for index in sorted(self._stretches)]

    def curve(self, name: Literal["loss", "sent", "received"], site: int | None = None) -> Points:
        key = (name, site)
        return [(each.step, each.sums[key] / each.counts[key]) for each in self._in_order() if key in each.sums]

    def validation_curve(self, site: int | None = None) -> Points:
        """Returns a site's curve, or the run's. There, an absent site counts with its last figure."""
        latest: dict[int, Validation] = {}
        points: dict[int, float] = {}
        for stretch in self._in_order():
            latest |= stretch.figures if site is None else {site: stretch.figures[site]} if site in stretch.figures else {}
            if point := pooled(latest.values()):
                points[point[0]] = point[1]
        return sorted(points.items())

    def figures(self) -> Mapping[int, Validation]:
        """Returns each site's latest validation."""
        return {site: figure for stretch in self._in_order() for site, figure in stretch.figures.items()}

    def spans(self, site: int) -> list[Span]:
        """Returns the steps in which a site has had a part."""
        spans: list[Span] = []
        start = 0
        for stretch in self._in_order():
            if part := stretch.part_of(site):
                goes_on = bool(spans) and spans[-1][1:] == (start, part)
                spans.append(Span(spans.pop().start if goes_on else start, stretch.step, part))
            start = stretch.step
        return spans
