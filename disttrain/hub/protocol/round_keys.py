"""Where a round takes place, and on which terms it closes."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from disttrain.hub.protocol.connection import Connection
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import INLINE_BYTES, Contribution, Record
from disttrain.hub.protocol.pieces import STREAMS, Streams
from disttrain.hub.protocol.polling import Habit

DOWNLOADS = 2 * STREAMS
"""The most pieces that a worker fetches at a time, from all others together."""

Habits = Mapping[int | None, Habit]
"""When a bucket has had each worker's payload; under None, the record."""


class Routes:
    """The streams for a process's uploads and downloads. Rounds that share them take turns.

    Attributes:
        recipes: the digests of those that this process has uploaded.
    """

    def __init__(self, connection: Connection) -> None:
        self.up, self.means = Streams(connection), Streams(connection)
        self.recipes: set[str] = set()
        self._down: dict[int, Streams] = {}
        self._habits: dict[tuple[int, bool], Habits] = {}
        self._last_size = 0

    def down(self, worker: int, senders: int) -> Streams:
        streams = self._down.setdefault(worker, Streams(self.up.connection))
        streams.count = min(STREAMS, max(2, DOWNLOADS // senders))
        return streams

    def habits_for_next(self, size: int) -> Habits:
        """Returns those of rounds like the next. Workers wait for an exchange of a few bytes, so they begin the next together."""
        kind = size.bit_length(), self._last_size <= INLINE_BYTES
        self._last_size = size
        return self._habits.setdefault(kind, defaultdict(Habit))


@dataclass(frozen=True)
class RoundKeys:
    """Where a round takes place."""

    folder: str
    record_name: str
    routes: Routes
    number: int = 0
    is_closed: bool = False
    """Whether the record is known to exist, so that there is no use in an upload."""

    @classmethod
    def of_round(cls, number: int, routes: Routes, is_closed: bool = False) -> "RoundKeys":
        return cls(f"round/{number}/", f"record/{number}", routes, number, is_closed)

    def piece(self, worker: int, number: int) -> str:
        return f"{self.folder}from/{worker}/{number or 'head'}"

    def piece_of_mean(self, coordinator: int, number: int, tag: str = "") -> str:
        return f"{self.folder}mean/{coordinator}{tag and '-'}{tag}/{number}"


@dataclass(frozen=True)
class Terms:
    """When a round may close, and with what record."""

    previous: Record
    """Names the members."""
    propose: Callable[[Sequence[Contribution], Mapping[int, Payload]], Record]
    """Takes the contributions that have arrived, and their payloads by worker."""
    least: int = 1
    waits_for_silent: bool = False
    has_moved_on: Callable[[int], bool] = lambda worker: False
    """Finds out whether a member, although alive, will never come to this round."""
