"""Decides what a site's spec and notices count for. It depends only on signed objects, so all readers decide alike."""

from contextlib import suppress
from typing import NamedTuple

from disttrain.elastic.protocol.messages import PROTOCOL, Contribution, Notice, RunSpec
from disttrain.elastic.store.base import Refused
from disttrain.elastic.store.members import OWNER

VOID = Notice(kind="void", nonce="")


class Author(NamedTuple):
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


class Ledger:
    """The vetted ``notices`` of one attempt, and the author behind each of its ``workers``."""

    def __init__(self, founders: list[Author]) -> None:
        self.workers = founders
        self.notices: list[Notice] = []

    def add(self, author: Author, data: bytes) -> None:
        notice = self.vetted(author, data)
        if notice.kind == "hello":
            self.workers.append(author)
        self.notices.append(notice)

    def vetted(self, author: Author, data: bytes) -> Notice:
        """Returns ``data`` as the next notice, or ``VOID`` if its author has no right to it."""
        if author.number == OWNER:
            return Notice.decode(data)
        with suppress(Refused):
            if self._is_its_own_affair(author, notice := Notice.decode(data)) and notice.text.isprintable():
                return notice
        return VOID

    def workers_of(self, name: str) -> list[int]:
        return [worker for worker, author in enumerate(self.workers) if author.name == name]

    def _is_its_own_affair(self, author: Author, notice: Notice) -> bool:
        own = self.workers_of(author.name)
        if notice.kind == "hello":  # it must replace the site's last worker, or one site would count as several
            return (notice.worker, notice.name, notice.replaces) == (None, author.name, max(own, default=None))
        if notice.kind in ("call", "here"):
            return notice.worker is None and notice.text in map(str, own)
        return notice.kind in ("load", "pause", "ready", "gone", "done") and notice.worker in own
