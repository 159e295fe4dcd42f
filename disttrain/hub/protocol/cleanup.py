"""Deletes the payloads, snapshots and records that nobody needs. The process that has closed a round does so in the background.

A hub keeps the recent records, and a fixed-size sample of the older ones, *the past*. ``disttrain status`` draws its curves from
that sample. The past is cut into blocks, and one record is kept of each. When a block is added, the two oldest narrow blocks are
joined. The sample follows from the records' numbers alone, so deleters and readers need not communicate.
"""

import hashlib
from contextlib import suppress

from disttrain.hub.protocol import private_metrics
from disttrain.hub.protocol.connection import Connection, Forgotten
from disttrain.hub.protocol.messages import Record
from disttrain.hub.protocol.run_state import RunState

RECENT = 1024
"""The minimum number of newest records that are kept."""
SAMPLES = 512
"""The number of older records that are kept."""
BATCH = 64
"""The number of records that are deleted at a time."""


def past_of(record: Record, start: int) -> int:
    """Returns the number of records in the past at the time of ``record``, in a log that began after round ``start``."""
    count = max(0, min(record.kept_from - 1, record.number - RECENT) - start)
    return count - count % BATCH


def stand_in(index: int, past: int) -> int:
    """Returns the index of the record that is kept in place of record ``index``. The log's first record has index 0."""
    if index >= past or past <= SAMPLES:
        return index
    narrow = _narrow_width(past)
    pair = index - index % (2 * narrow)
    width = narrow if past - SAMPLES * narrow <= pair < SAMPLES * narrow else 2 * narrow
    first = index - index % width
    while width > 1:  # a fixed place in each block could meet the same fragment every time
        width //= 2
        first += width * (hashlib.blake2s(f"{first} {width}".encode()).digest()[0] % 2)
    return first


def needless(before: int, past: int) -> list[int]:
    """Returns the indices of the records to delete when the past has grown from ``before`` records to ``past``."""
    return sorted({*_sample(before), *range(before, past)} - _sample(past)) if past > before else []


def _sample(past: int) -> set[int]:
    return {each for index in range(0, past, _narrow_width(past)) if (each := stand_in(index, past)) < past}


def _narrow_width(past: int) -> int:
    """Returns the power of two of which the past has more than ``SAMPLES`` blocks, and at most twice as many."""
    return 1 << max(0, ((past - 1) // SAMPLES).bit_length() - 1)


ROUNDS_TO_SWEEP, HEAVY_BYTES = 32, 16 * 2**20
"""A bucket bills a listing before each deletion. So rounds are deleted there in batches, unless they have ``HEAVY_BYTES``."""


def clean_up(run_state: RunState, previous: Record, record: Record) -> None:
    """Deletes what ``record`` has made needless.

    A bucket keeps all its records, because a worker that wakes up could create a deleted one anew there.
    """
    connection, start = run_state.connection, run_state.spec.start
    _delete_payloads(connection, previous, record)
    if previous.number == start and run_state.spec.least > run_state.spec.founders:
        connection.delete(f"snapshot/{start}/")
    if connection.store.has_series:
        for index in needless(past_of(previous, start), past_of(record, start)):
            _forget_record(connection, start + 1 + index)
        if record.number % ROUNDS_TO_SWEEP == 0:
            _delete_leftovers(connection, record)


def forget_side_channel_exchange(connection: Connection, name: str) -> None:
    """Deletes an old side-channel exchange. A latecomer then gets only its own payload, as after skipping a step."""
    if connection.store.has_series:
        connection.forget(f"agreed/{name}")
        connection.delete(f"aside/{name}/")


def _delete_leftovers(connection: Connection, record: Record) -> None:
    """Deletes uploads that came after their round's cleanup, and rounds whose closing process died before it could clean up."""
    rounds = {name.split("/")[1] for name in connection.names("round/")}
    if folders := [f"round/{each}/" for each in sorted(rounds) if each.isdecimal() and int(each) < record.kept_from]:
        connection.delete_many(folders)


def _forget_record(connection: Connection, number: int) -> None:
    if connection.store.boxes is not None:
        with suppress(Forgotten):
            connection.forget(private_metrics.name_of(Record.decode(connection.await_object(f"record/{number}"))))
    connection.forget(f"record/{number}")


def _delete_payloads(connection: Connection, previous: Record, record: Record) -> None:
    rounds = range(previous.kept_from, record.kept_from)
    is_heavy = sum(each.size for each in record.contributions) >= HEAVY_BYTES
    if connection.store.bills_requests:
        swept = range(rounds.start - rounds.start % ROUNDS_TO_SWEEP, rounds.stop - rounds.stop % ROUNDS_TO_SWEEP)
        rounds = range(swept.start if swept else rounds.start, rounds.stop) if is_heavy else swept
    folders = [f"round/{number}/" for number in rounds]
    if record.mean is not None and (is_heavy or not connection.store.bills_requests):
        folders.append(f"round/{record.number}/from/")
    if folders:
        connection.delete_many(folders)
    for number in set(previous.loading.values()) - set(record.loading.values()):
        connection.delete(f"snapshot/{number}/")
