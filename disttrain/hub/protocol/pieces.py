"""Uploads and downloads a large object in pieces, several at a time.

A receiver fetches each piece as soon as it is there, so an upload and its downloads overlap. And many connections fill a long
link that loses packets, which one does not. Objects that share their streams follow each other without a gap.

A bucket bills every request, so there an object has as few pieces as it can.
"""

import heapq
import itertools
import threading
from collections.abc import Callable

from disttrain.hub.protocol.connection import Cancelled, Condition, Connection, never
from disttrain.hub.store.base import MAX_OBJECT_BYTES, Store

STREAMS = 16
"""The most pieces that are under way at a time in one direction, between a worker and the store."""
BUCKET_STREAMS = 8
"""The limit for a bucket. Its pieces are large, and on a thin link too many of them would hold each other up for minutes."""
WAVES = 4
"""A large object has ``STREAMS * WAVES`` pieces. Its download ends one wave of pieces after its upload."""
SMALLEST_PIECE_BYTES = 2**16
SMALLEST_PIECE_OF_A_MEAN = 4 * SMALLEST_PIECE_BYTES
"""All sites ask for a mean at once. It then takes no more connections than their payloads, which are a quarter of its size."""
LARGEST_PIECE_BYTES = MAX_OBJECT_BYTES - 2**13
"""Leaves room for the head that stands before a payload's first piece."""

Move = Callable[[int, slice], bool | None]
"""Moves one piece, given its number and its slice. Returns whether it could, or None if the piece is not there yet."""


def cut(size: int, store: Store, smallest: int = SMALLEST_PIECE_BYTES) -> list[slice]:
    """Returns the slices of the pieces in an object of ``size`` bytes."""
    length = min(store.piece_bytes, LARGEST_PIECE_BYTES)
    if not store.bills_requests:
        length = min(length, max(-(-size // (STREAMS * WAVES)), smallest))
    return [slice(start, min(start + length, size)) for start in range(0, size, length)]


class Streams:
    """A pool of at most ``count`` threads that move pieces. The waiting piece with the lowest ``turn`` goes first.

    Any thread may add pieces. Threads start on demand, and end when the queue is empty. ``_lock`` guards the queue and the number
    of threads, and is never held during a move.
    """

    def __init__(self, connection: Connection, count: int = STREAMS) -> None:
        self.connection, self.count = connection, count
        self._lock = threading.Lock()
        self._waiting: list[tuple[int, int, Transfer, int, slice]] = []
        self._arrivals = itertools.count()
        self._threads = 0

    def add(self, transfer: "Transfer", places: list[slice], turn: int) -> None:
        with self._lock:
            for number, place in enumerate(places):
                heapq.heappush(self._waiting, (turn, next(self._arrivals), transfer, number, place))
            count = min(self.count, BUCKET_STREAMS) if self.connection.store.bills_requests else self.count
            more = max(0, min(count - self._threads, len(places)))
            self._threads += more
        for _ in range(more):
            self.connection.spawn(self._move_pieces)

    def _move_pieces(self) -> None:
        again = None
        while True:
            with self._lock:
                if again is not None:  # requeued, so that a piece of an earlier turn can overtake it
                    heapq.heappush(self._waiting, again)
                if not self._waiting:
                    self._threads -= 1
                    return
                entry = heapq.heappop(self._waiting)
            _, _, transfer, number, place = entry
            again = None if transfer.settle(number, place) else entry


class Transfer:
    """The upload or download of one object. It starts at once: the threads of ``streams`` call ``move`` for every piece.

    ``moved`` counts the calls that have returned True. ``connection.changed`` guards ``moved`` and ``failed``.
    """

    def __init__(self, streams: Streams, size: int, move: Move, turn: int = 0, smallest: int = SMALLEST_PIECE_BYTES) -> None:
        self._connection, self._move = streams.connection, move
        places = cut(size, self._connection.store, smallest)
        self._total = len(places)
        self.moved = 0
        self.failed = False
        streams.add(self, places, turn)

    @property
    def complete(self) -> bool:
        return self.moved == self._total

    def wait(self) -> bool:
        """Returns whether all pieces were moved. Raises ``Cancelled`` if the connection is given up."""
        connection = self._connection
        connection.wait_for(lambda: self.complete or (self.failed and not connection.given_up))
        return self.complete

    def settle(self, number: int, place: slice) -> bool:
        """Tries to move a piece; returns False if that must be tried again."""
        try:
            moved = False if self.failed else self._move(number, place)
        except Cancelled:
            moved = False
        if moved is None:
            return False
        with self._connection.changed:
            self.moved += moved
            if self.complete or not (moved or self.failed):
                self._connection.changed.notify_all()
            self.failed |= not moved
        return True


def upload(
    streams: Streams,
    folder: str,
    data: bytes | memoryview,
    unless: Condition = never,
    head: bytes = b"",
    pack: Callable[[bytes], bytes] = bytes,
) -> Transfer:
    """Starts to store the pieces of ``data`` under their numbers. With a ``head``, the first begins with it and is named so."""

    def send(number: int, place: slice) -> bool:
        name, before = ("head", head) if head and not number else (number, b"")
        streams.connection.create(f"{folder}{name}", before + pack(bytes(data[place])), unless)
        return True

    return Transfer(streams, len(data), send)


def download(streams: Streams, size: int, fetch: Callable[[int, int], bytes | None]) -> bytearray | None:
    """Returns an object, or None if a piece is lacking. ``fetch`` returns a piece, given its number and its size."""
    data = bytearray(size)

    def receive(number: int, place: slice) -> bool:
        piece = fetch(number, place.stop - place.start)
        if piece is None or len(piece) != place.stop - place.start:
            return False
        data[place] = piece
        return True

    return data if Transfer(streams, size, receive).wait() else None
