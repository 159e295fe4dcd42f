"""The course of a run in bounded memory. Neighbouring exchanges are joined, the more the longer the run is."""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from disttrain.hub.protocol.messages import Record, Validation
from disttrain.hub.protocol.sites import SiteSlot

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


class HistorySpan(NamedTuple):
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
        part: Part = "left_out" if record.is_withheld else "counted"
        yield share(each.worker, part)._replace(loss=finite(each.progress.loss), validation=figure if has_figure else None)
    yield from (share(each.worker, "left_out") for each in record.refused)
    yield from (share(worker, "late") for worker in record.late.keys() - set(senders))


def finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


class SiteValidation(NamedTuple):
    """A site's figure, and the run's step at the last exchange that has brought it."""

    figure: Validation
    step: int


class Pooled(NamedTuple):
    """The loss of the held-out samples of so many sites together, and the step of the newest of their figures."""

    step: int
    loss: float
    num_sites: int


def pooled(heard: Collection[SiteValidation], validate_together: bool) -> Pooled | None:
    """Pools the figures that say something about the newest model that was validated.

    These are the ones of its step, if sites ``validate_together`` or share their data, so that figures have no samples. Scripts
    validate when they like. There an earlier figure counts too, if its site was still there at that step.
    """
    if not heard:
        return None
    newest = max(each.figure.step for each in heard)
    counting = [
        figure for figure, step in heard if figure.step == newest or (figure.samples and step >= newest and not validate_together)
    ]
    known = [(each.samples, each.loss) for each in counting if each.loss is not None]
    parts = [(samples, loss) for samples, loss in known if samples] or [(1, loss) for _, loss in known]
    return Pooled(newest, sum(weight * loss for weight, loss in parts) / sum(weight for weight, _ in parts), len(parts))


@dataclass
class _Stretch:
    """Sums over neighbouring exchanges. ``sums`` and ``counts`` have a name and a site as their key; None is the run."""

    step: int = 0
    sums: dict[tuple[str, int | None], float] = field(default_factory=dict)
    counts: Counter[tuple[str, int | None]] = field(default_factory=Counter)
    figures: dict[int, SiteValidation] = field(default_factory=dict)

    def add(self, name: str, site: int | None, value: float | None, weight: int) -> None:
        if value is not None:
            self.sums[name, site] = self.sums.get((name, site), 0.0) + weight * value
            self.counts[name, site] += weight

    def note(self, site: int, heard: SiteValidation) -> None:
        known = self.figures.get(site, heard)
        self.figures[site] = max(heard, known, key=lambda each: (each.figure.step, each.step))

    def absorb(self, other: "_Stretch") -> None:
        self.step = max(self.step, other.step)
        for key, count in other.counts.items():
            self.add(*key, other.sums[key] / count, count)
        for site, heard in other.figures.items():
            self.note(site, heard)

    def part_of(self, site: int) -> Part | None:
        """Returns the site's usual part; None if that is absence. Being left out is rare and grave, so it always shows."""
        if self.counts["left_out", site]:
            return "left_out"
        counted, late = self.counts["counted", site], self.counts["late", site]
        if 2 * (counted + late) < self.counts["exchange", None]:
            return None
        return "late" if late > counted else "counted"


class History:
    """Takes records in any order, each once. Sites ``validate_together`` if the run has a config.

    Attributes:
        num_read: the records so far.
        width: the number of exchanges in a point of a curve.
        recent: the newest records, by their numbers.
        sent_bytes, received_bytes: each site's totals.
    """

    def __init__(self, validate_together: bool = False) -> None:
        self._validate_together = validate_together
        self.num_read = 0
        self.width = 1
        self.recent: dict[int, Record] = {}
        self.sent_bytes = Counter[int]()
        self.received_bytes = Counter[int]()
        self._stretches: dict[int, _Stretch] = {}

    def add(self, record: Record, site_slots: Sequence[SiteSlot], weight: int = 1) -> None:
        """Adds a record that stands for ``weight`` exchanges, of which the others are not read."""
        self.num_read += 1
        self.recent[record.number] = record
        oldest = max(self.recent) - RECENT_ROUNDS
        self.recent = {number: each for number, each in self.recent.items() if number > oldest}
        stretch = self._stretch_of(record.number)
        stretch.step = max(stretch.step, record.step)
        stretch.add("exchange", None, 1, weight)
        stretch.add("loss", None, finite(record.loss), weight)
        for share in (each for each in shares_of(record) if each.worker < len(site_slots)):
            site = site_slots[share.worker].number
            self.sent_bytes[site] += weight * share.sent_bytes
            self.received_bytes[site] += weight * share.received_bytes
            stretch.add(share.part, site, 1, weight)
            stretch.add("loss", site, share.loss, weight)
            if share.part == "counted":
                stretch.add("sent", None, share.sent_bytes, weight)
                stretch.add("received", None, share.received_bytes, weight)
            if share.validation is not None:
                stretch.note(site, SiteValidation(share.validation, record.step))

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
        """Returns a site's curve, or the run's."""
        latest: dict[int, SiteValidation] = {}
        points: dict[int, float] = {}
        for stretch in self._in_order():
            latest |= stretch.figures if site is None else {site: stretch.figures[site]} if site in stretch.figures else {}
            if point := pooled(latest.values(), self._validate_together):
                points[point.step] = point.loss
        return sorted(points.items())

    def figures(self) -> Mapping[int, Validation]:
        """Returns each site's latest validation."""
        return {site: heard.figure for site, heard in self._latest().items()}

    def validation(self) -> Pooled | None:
        """Returns the run's latest."""
        return pooled(self._latest().values(), self._validate_together)

    def _latest(self) -> dict[int, SiteValidation]:
        return {site: heard for stretch in self._in_order() for site, heard in stretch.figures.items()}

    def spans(self, site: int) -> list[HistorySpan]:
        """Returns the steps in which a site has had a part."""
        spans: list[HistorySpan] = []
        start = 0
        for stretch in self._in_order():
            if part := stretch.part_of(site):
                goes_on = bool(spans) and spans[-1][1:] == (start, part)
                spans.append(HistorySpan(spans.pop().start if goes_on else start, stretch.step, part))
            start = stretch.step
        return spans
