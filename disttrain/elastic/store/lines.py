"""The two texts that hold a secret. ``text()`` shows it, and ``str`` and ``repr`` do not.

- A hub's address, ``hub-SECRET@PLACE``, lets its holder start runs on that hub.
- A join line, ``run-SECRET@PLACE``, makes its holder a member of one run, and of no other.

In place of either, users may write ``env:NAME`` or ``@FILE``. That keeps the secret out of the list of processes.
"""

from dataclasses import dataclass
from typing import Self

from disttrain.elastic.store.places import HubPlace, Place, parse_place
from disttrain.elastic.store.secret import Secret, look_up
from disttrain.errors import UserError


@dataclass(frozen=True)
class JoinLine:
    """All that a worker needs to take part in a run, except a bucket's credentials."""

    secret: Secret
    place: Place

    @classmethod
    def parse(cls, text: str) -> Self:
        text = look_up(text)
        if text.startswith("hub-"):
            raise UserError("this is a hub's address, which is for --hub; a run is joined by the line that begins with run-")
        if not text.startswith("run-") or "@" not in text:
            raise UserError(
                "expected the line that the run printed when it started, run-SECRET@PLACE, or env:NAME or @FILE that holds it"
            )
        return cls(*_split(text.removeprefix("run-")))

    @property
    def host(self) -> str | None:
        """The hub's host; None for a bucket or folder."""
        return self.place.host if isinstance(self.place, HubPlace) else None

    def text(self) -> str:
        return f"run-{self.secret.text()}@{self.place.text()}"

    def __str__(self) -> str:
        return f"run {self.secret.run[:8]} at {self.place}"


@dataclass(frozen=True)
class HubAddress:
    secret: Secret
    place: HubPlace

    def text(self) -> str:
        return f"hub-{self.secret.text()}@{self.place.text()}"

    def __str__(self) -> str:
        return str(self.place)


def is_join_line(text: str) -> bool:
    text = look_up(text)
    return text.startswith("run-") and "@" in text


def parse_hub(text: str) -> HubAddress | Place:
    """Reads what ``--hub`` takes: a hub's address, a bucket or a folder."""
    text = look_up(text)
    if is_join_line(text):
        raise UserError("this is the line of a run, which is for `disttrain join`; a hub's address begins with hub-")
    if text.startswith("hub-") and "@" in text:
        secret, place = _split(text.removeprefix("hub-"))
        if not isinstance(place, HubPlace):
            raise UserError("a hub's address has https:// after the @; a bucket or folder is written without a secret")
        return HubAddress(secret, place)
    place = parse_place(text)
    if isinstance(place, HubPlace):
        raise UserError("the hub's secret is missing: give the whole address that `disttrain hub` prints, from hub- on")
    return place


def _split(text: str) -> tuple[Secret, Place]:
    secret, _, place = text.partition("@")
    return Secret.parse(secret), parse_place(place)
