"""The parameters of one round: the names of its objects, the threads that move them, and the terms on which it closes."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from disttrain.hub.protocol.connection import Connection
from disttrain.hub.protocol.guards import Payload
from disttrain.hub.protocol.messages import INLINE_BYTES, Contribution, Record
from disttrain.hub.protocol.pieces import STREAMS, Streams
from disttrain.hub.protocol.polling import ArrivalEstimate

DOWNLOADS = 2 * STREAMS
"""The most pieces that a worker fetches at a time, from all others together."""

ArrivalEstimates = Mapping[int | None, ArrivalEstimate]
"""The usual delay until each worker's payload appears in a bucket. The key None is for the record."""


class StreamPools:
    """A process's thread pools for uploads and downloads. Rounds that share them are served in the order of their numbers.

    Attributes:
        uploaded_specs: the digests of the codec specs that this process has uploaded.
    """

    def __init__(self, connection: Connection) -> None:
        self.up, self.means = Streams(connection), Streams(connection)
        self.uploaded_specs: set[str] = set()
        self._down: dict[int, Streams] = {}
        self._estimates: dict[tuple[int, bool], ArrivalEstimates] = {}
        self._last_size = 0

    def down(self, worker: int, senders: int) -> Streams:
        streams = self._down.setdefault(worker, Streams(self.up.connection))
        streams.count = min(STREAMS, max(2, DOWNLOADS // senders))
        return streams

    def estimates_for_next(self, size: int) -> ArrivalEstimates:
        """Returns the estimates of earlier rounds that were like the next one, in size and in the round before them.

        Workers wait for an exchange of a few bytes, so they begin the round after it together.
        """
        kind = size.bit_length(), self._last_size <= INLINE_BYTES
        self._last_size = size
        return self._estimates.setdefault(kind, defaultdict(ArrivalEstimate))


@dataclass(frozen=True)
class RoundKeys:
    """The names of a round's objects in the store, and the pools that move them. ``number`` is 0 for a side-channel exchange."""

    folder: str
    record_name: str
    routes: StreamPools
    number: int = 0
    is_closed: bool = False
    """Whether the record is known to exist, so that there is no use in an upload."""

    @classmethod
    def of_round(cls, number: int, routes: StreamPools, is_closed: bool = False) -> "RoundKeys":
        return cls(f"round/{number}/", f"record/{number}", routes, number, is_closed)

    def piece(self, worker: int, number: int) -> str:
        return f"{self.folder}from/{worker}/{number or 'head'}"

    def piece_of_mean(self, coordinator: int, number: int, tag: str = "") -> str:
        return f"{self.folder}mean/{coordinator}{tag and '-'}{tag}/{number}"


@dataclass(frozen=True)
class ClosingTerms:
    """The conditions under which a round may close, and the function that makes its record."""

    previous: Record
    """The record before the round, which names the members."""
    propose: Callable[[Sequence[Contribution], Mapping[int, Payload]], Record]
    """Makes the record from the contributions that have arrived, and their payloads by worker."""
    least: int = 1
    waits_for_silent: bool = False
    has_moved_on: Callable[[int], bool] = lambda worker: False
    """Finds out whether a member, although alive, will never come to this round."""
