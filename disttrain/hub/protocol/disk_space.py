"""Checks at a run's start that it fits on its hub's disk, and detects when a full disk stalls it.

Only a hub reports its free space. With a bucket or a folder, nothing here has any effect.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from rich.filesize import decimal

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.protocol import cleanup, rules
from disttrain.hub.protocol.connection import POLLS_PER_SILENCE, Condition, Connection
from disttrain.hub.protocol.pieces import cut
from disttrain.hub.protocol.run_state import RunState
from disttrain.hub.server.quota import BLOCK_BYTES, on_disk
from disttrain.hub.store.hub_requests import MAKE_ROOM, DiskSpace

HALTED = "been stopped without a last round, because its hub is full"
"""The text of a notice "halt". It completes "the run has …"."""
LARGER_HUB = "start the hub again with a larger --max-disk, on a disk that has this room"


def room_of(connection: Connection) -> DiskSpace | None:
    return connection.repeat(connection.store.room) if connection.store.has_series else None


def is_full(connection: Connection) -> bool:
    """Returns whether the hub refuses this run's uploads now."""
    return (room := room_of(connection)) is not None and room.is_full


def has_halted(run_state: RunState) -> bool:
    """Returns whether ``disttrain stop`` has ended the run on a full hub. No site of a private run can post that notice."""
    return any((each.kind, each.text) == ("halt", HALTED) for each in run_state.notices)


@contextmanager
def watching(run_state: RunState) -> Iterator[Condition]:
    """Yields a condition that comes true once the hub has been full, and no round has closed, for ``Timeouts.silence``.

    A background thread polls the hub while the context is open.
    """
    connection, polls, is_needless = run_state.connection, 0, False

    def watch_the_hub() -> None:
        nonlocal polls
        number = run_state.newest.number
        while polls < POLLS_PER_SILENCE and not connection.wait_for(lambda: is_needless, connection.timeouts.heartbeat):
            polls = polls + 1 if run_state.newest.number == number and is_full(connection) else 0
            number = run_state.newest.number

    if connection.store.has_series:
        connection.spawn(watch_the_hub)
    try:
        yield lambda: polls >= POLLS_PER_SILENCE
    finally:
        is_needless = True
        connection.wake()


def stored_bytes(connection: Connection, size: int) -> int:
    """Returns the disk space that the pieces of a payload take on a hub."""
    return sum(on_disk(place.stop - place.start) for place in cut(size, connection.store))


def log_bytes(rounds: int) -> int:
    """Returns the minimum disk space for the records and metrics of a private run with this many ``rounds``."""
    return 2 * BLOCK_BYTES * min(rounds, cleanup.RECENT + cleanup.SAMPLES)


def check_fit(connection: Connection, least_bytes: int, most_bytes: int, what: str, smaller: str) -> None:
    """Raises a UserError if the hub can never hold ``least_bytes``, and warns if it has no room for ``most_bytes`` now.

    ``what`` says what the bytes are for, and ``smaller`` how the run could need fewer.
    """
    if (room := room_of(connection)) is None:
        return
    if least_bytes > room.capacity_bytes:
        holds = f"but the hub holds at most {decimal(room.capacity_bytes)}"
        raise UserError(f"this run needs {decimal(least_bytes)} for {what}, {holds}: {LARGER_HUB}, or {smaller}")
    _warn_if_short(room, most_bytes, what, smaller)


def _warn_if_short(room: DiskSpace, size: int, what: str, smaller: str) -> None:
    if size > (there := room.free_bytes + room.own_bytes):
        fix = LARGER_HUB if size > room.capacity_bytes else MAKE_ROOM
        logger.warning(
            f"this run needs up to {decimal(size)} on its hub, for {what}, and has room for {decimal(there)}. It stands still "
            f"once that is used up: {fix}, or {smaller}"
        )


class SpaceCheck:
    """Warns if an elastic run's rounds do not fit on the hub. It refuses nothing, since members come and go."""

    def __init__(self, run_state: RunState, worker: int) -> None:
        self._run_state, self._worker = run_state, worker
        self._checked_bytes = 0

    def note_round(self, payload_bytes: int, mean_bytes: int | None, state_bytes: int) -> None:
        """Checks the sizes of a round. A background thread asks the hub, and again only when the run has grown by half."""
        run_state, connection = self._run_state, self._run_state.connection
        members = max(len(run_state.newest.members), run_state.spec.least)
        if not connection.store.has_series or 2 * members * payload_bytes <= 3 * self._checked_bytes:
            return
        self._checked_bytes = members * payload_bytes
        kept = rules.kept_rounds(state_bytes, mean_bytes or members * payload_bytes)
        payloads, mean = members * stored_bytes(connection, payload_bytes), stored_bytes(connection, mean_bytes or 0)
        if self._is_reporter:
            what = f"{kept + 1} rounds of {members} site{'s' * (members > 1)}"
            connection.spawn(self._warn, kept * (mean or payloads) + payloads + mean, what)

    @property
    def _is_reporter(self) -> bool:
        """Whether this worker warns. Of those that share a terminal, the first one does."""
        site_slots = self._run_state.site_slots
        earlier = (worker for worker in self._run_state.present if worker < self._worker)
        return all(site_slots[worker].place != site_slots[self._worker].place for worker in earlier)

    def _warn(self, size: int, what: str) -> None:
        if (room := room_of(self._run_state.connection)) is not None:
            _warn_if_short(room, size, what, "compress the updates")
