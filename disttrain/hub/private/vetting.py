"""Checks the run spec and the notices that a site has written. It depends only on signed objects, so all readers decide alike."""

from bisect import bisect_left
from contextlib import suppress
from typing import NamedTuple

from disttrain.hub.protocol.messages import PROTOCOL, Contribution, Notice, RunSpec, Summary
from disttrain.hub.store.base import Refused
from disttrain.hub.store.members import OWNER

VOID = Notice(kind="void", nonce="")


class Author(NamedTuple):
    """The member that has signed an object: its number in the list of members, and its name."""

    number: int
    name: str


def vetted_spec(data: bytes, name: str, least: int) -> RunSpec:
    """Returns the spec of a run that the site ``name`` has begun. A site cannot set its terms, or give it a config."""
    said = {"protocol": PROTOCOL, "place": ""}
    with suppress(Refused):
        said = RunSpec.decode(data).model_dump(include={"protocol", "place", "claim"})
    return RunSpec.model_validate(said | {"founders": 1, "names": (name,), "host": name, "least": least})


def is_head_of(worker: int, data: bytes) -> bool:
    try:
        return Contribution.from_head(data)[0].worker == worker
    except Refused:
        return False


class WorkerAuthors:
    """The author behind each of an attempt's ``workers``, after ``count`` notices. ``PrivateStore`` locks its changes."""

    def __init__(self, founders: list[Author]) -> None:
        self.workers = founders
        self.count = 0
        self._hellos: list[int] = []  # the number of the notice of each worker that is no founder

    def add(self, author: Author, data: bytes) -> None:
        if self.vetted(author, data, self.count).kind == "hello":
            self.workers.append(author)
            self._hellos.append(self.count)
        self.count += 1

    def skip_to(self, summary: Summary, authors: list[Author]) -> None:
        """Skips the notices of a summary, which the owner has signed. ``authors`` begins with the authors of its workers."""
        if summary.count > self.count:
            hellos = [number for number, each in summary.kept.items() if each.kind == "hello"]
            self.workers = authors[: len(self.workers) - len(self._hellos) + len(hellos)]
            self._hellos = hellos
            self.count = summary.count

    def vetted(self, author: Author, data: bytes, number: int) -> Notice:
        """Returns ``data`` as the notice of that number, or ``VOID`` if its author had no right to it then."""
        if author.number == OWNER:
            return Notice.decode(data)
        earlier = len(self.workers) - len(self._hellos) + bisect_left(self._hellos, number)
        own = [worker for worker in self.workers_of(author.name) if worker < earlier]
        with suppress(Refused):
            if _concerns_only_author(author, own, notice := Notice.decode(data)):
                return notice
        return VOID

    def workers_of(self, name: str) -> list[int]:
        return [worker for worker, author in enumerate(self.workers) if author.name == name]


def _concerns_only_author(author: Author, own: list[int], notice: Notice) -> bool:
    if notice.kind == "hello":  # it must replace the site's last worker, or one site would count as several
        return (notice.worker, notice.name, notice.replaces) == (None, author.name, max(own, default=None))
    if notice.kind in ("call", "here"):
        return notice.worker is None and notice.text in map(str, own)
    return notice.kind in ("load", "pause", "ready", "gone", "done") and notice.worker in own
