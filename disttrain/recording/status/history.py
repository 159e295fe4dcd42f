"""The losses, bytes and participation of an elastic run over time, in bounded memory.

Each exchange has one record in the run's log. Neighbouring exchanges are summed up in a *stretch*, like a histogram's bin, which
gives one point of each curve. Whenever there would be too many stretches, their width doubles.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from disttrain.hub.protocol.messages import Record, Validation
from disttrain.hub.protocol.sites import SiteSlot

RECENT_ROUNDS = 50
"""The number of newest records that are kept whole."""
MOST_STRETCHES = 160
"""The maximum number of stretches, and so of a curve's points."""

ExchangeOutcome = Literal["counted", "late", "left_out"]
"""The outcome of an exchange for one site: its update counted, came too late, or was left out."""
Points = list[tuple[int, float]]
"""A curve, as pairs of a step and a value."""


class ExchangeEntry(NamedTuple):
    """One worker's part in one exchange. The bytes are payloads only, without headers and snapshots."""

    worker: int
    part: ExchangeOutcome
    sent_bytes: int
    received_bytes: int
    loss: float | None = None
    validation: Validation | None = None


class HistorySpan(NamedTuple):
    """A range of steps in which a site's exchanges had the same outcome."""

    start: int
    end: int
    part: ExchangeOutcome


def exchange_entries(record: Record) -> Iterator[ExchangeEntry]:
    """Yields an entry for each worker of an exchange. A worker downloads the coordinator's mean, or else all other payloads."""
    size = max((each.size for each in record.contributions), default=0)
    senders = [*record.contributors, *(each.worker for each in record.refused)]

    def share(worker: int, part: ExchangeOutcome) -> ExchangeEntry:
        sent = size * (part != "late")
        return ExchangeEntry(worker, part, sent, record.mean.size if record.mean else size * len(senders) - sent)

    for each in record.contributions:
        result = each.progress.validation
        is_finite = result is not None and finite(result.loss) is not None
        part: ExchangeOutcome = "left_out" if record.is_withheld else "counted"
        yield share(each.worker, part)._replace(loss=finite(each.progress.loss), validation=result if is_finite else None)
    yield from (share(each.worker, "left_out") for each in record.refused)
    yield from (share(worker, "late") for worker in record.late.keys() - set(senders))


def finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


class SiteValidation(NamedTuple):
    """A site's validation result, and the run's step at the last exchange that carried this result."""

    validation: Validation
    step: int


class Pooled(NamedTuple):
    """The validation loss over the held-out samples of ``num_sites`` sites, and the step of the newest of their results."""

    step: int
    loss: float
    num_sites: int


def pooled(reported: Collection[SiteValidation], validate_together: bool) -> Pooled | None:
    """Averages the sites' validation losses for the newest validated step, weighted by their samples.

    Only results of that step count if the sites ``validate_together``, or if they share their data, so that results have no
    samples. Scripts validate whenever they like. Among scripts, an earlier result counts too, if its site was still in the run at
    that step.
    """
    if not reported:
        return None
    newest = max(each.validation.step for each in reported)
    counting = [
        validation
        for validation, step in reported
        if validation.step == newest or (validation.samples and step >= newest and not validate_together)
    ]
    known = [(each.samples, each.loss) for each in counting if each.loss is not None]
    parts = [(samples, loss) for samples, loss in known if samples] or [(1, loss) for _, loss in known]
    return Pooled(newest, sum(weight * loss for weight, loss in parts) / sum(weight for weight, _ in parts), len(parts))


@dataclass
class _Stretch:
    """Sums over neighbouring exchanges. Keys of ``sums`` and ``counts`` are a metric and a site; the site None is the run."""

    step: int = 0
    sums: dict[tuple[str, int | None], float] = field(default_factory=dict)
    counts: Counter[tuple[str, int | None]] = field(default_factory=Counter)
    validations: dict[int, SiteValidation] = field(default_factory=dict)

    def add(self, name: str, site: int | None, value: float | None, weight: int) -> None:
        if value is not None:
            self.sums[name, site] = self.sums.get((name, site), 0.0) + weight * value
            self.counts[name, site] += weight

    def note(self, site: int, reported: SiteValidation) -> None:
        known = self.validations.get(site, reported)
        self.validations[site] = max(reported, known, key=lambda each: (each.validation.step, each.step))

    def absorb(self, other: "_Stretch") -> None:
        self.step = max(self.step, other.step)
        for key, count in other.counts.items():
            self.add(*key, other.sums[key] / count, count)
        for site, reported in other.validations.items():
            self.note(site, reported)

    def part_of(self, site: int) -> ExchangeOutcome | None:
        """Returns the site's usual outcome; None if mostly absent. Being left out is rare and serious, so it always shows."""
        if self.counts["left_out", site]:
            return "left_out"
        counted, late = self.counts["counted", site], self.counts["late", site]
        if 2 * (counted + late) < self.counts["exchange", None]:
            return None
        return "late" if late > counted else "counted"


class History:
    """Sums up the records of a run. They may come in any order, but each only once.

    It has no lock of its own: the threads that add and read records all hold the ``connection.changed`` of its ``LogReader``.

    Args:
        validate_together: whether all sites validate at the same steps, as they do in a run with a config.

    Attributes:
        num_read: the number of records added so far.
        width: the number of exchanges in a stretch.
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
        """Adds a record. With ``weight`` above 1, it is a sample that stands for that many exchanges."""
        self.num_read += 1
        self.recent[record.number] = record
        oldest = max(self.recent) - RECENT_ROUNDS
        self.recent = {number: each for number, each in self.recent.items() if number > oldest}
        stretch = self._stretch_of(record.number)
        stretch.step = max(stretch.step, record.step)
        stretch.add("exchange", None, 1, weight)
        stretch.add("loss", None, finite(record.loss), weight)
        for share in (each for each in exchange_entries(record) if each.worker < len(site_slots)):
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
        """Returns the validation loss of a site, or of the whole run."""
        latest: dict[int, SiteValidation] = {}
        points: dict[int, float] = {}
        for stretch in self._in_order():
            latest |= (
                stretch.validations if site is None else {site: stretch.validations[site]} if site in stretch.validations else {}
            )
            if point := pooled(latest.values(), self._validate_together):
                points[point.step] = point.loss
        return sorted(points.items())

    def validations(self) -> Mapping[int, Validation]:
        """Returns each site's latest validation."""
        return {site: each.validation for site, each in self._latest().items()}

    def validation(self) -> Pooled | None:
        """Returns the latest validation loss of the whole run."""
        return pooled(self._latest().values(), self._validate_together)

    def _latest(self) -> dict[int, SiteValidation]:
        return {site: reported for stretch in self._in_order() for site, reported in stretch.validations.items()}

    def spans(self, site: int) -> list[HistorySpan]:
        """Returns the ranges of steps in which a site took part, each with its outcome."""
        spans: list[HistorySpan] = []
        start = 0
        for stretch in self._in_order():
            if part := stretch.part_of(site):
                goes_on = bool(spans) and spans[-1][1:] == (start, part)
                spans.append(HistorySpan(spans.pop().start if goes_on else start, stretch.step, part))
            start = stretch.step
        return spans
