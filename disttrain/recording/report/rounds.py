"""Reads ``rounds.jsonl``, in which a host of an elastic run records the contributors of every round."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.recording.run_folder import RunFolder, read_metrics

_LARGEST = 2**53


@dataclass
class Contributor:
    """A worker, the number of rounds to which it contributed, and the spans of steps that these rounds cover."""

    worker: int
    host: str
    rounds: int = 0
    spans: list[tuple[int, int]] = field(default_factory=list)


@dataclass(frozen=True)
class RecordedRounds:
    """The number of rounds in the file, and their contributors.

    ``unseen`` are the spans of steps whose rounds the host has skipped, by loading a snapshot.
    """

    count: int = 0
    contributors: list[Contributor] = field(default_factory=list)
    unseen: list[tuple[int, int]] = field(default_factory=list)


class _Round(NamedTuple):
    number: int
    step: int
    workers: tuple[tuple[int, str], ...]


def read_rounds(folder: Path) -> RecordedRounds:
    """Reads a run folder's rounds. A resumed run's rounds replace the old ones after its checkpoint. Bad lines are skipped."""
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
