"""Deletes what nobody needs any more. Whoever has closed a round does that."""

from disttrain.elastic.protocol.connection import Connection
from disttrain.elastic.protocol.messages import Record

ROUNDS_TO_SWEEP, HEAVY_BYTES = 32, 16 * 2**20
"""A bucket bills a listing before each deletion. So it loses so many rounds at a time, unless a round has so many bytes."""


def clean_up(connection: Connection, previous: Record, record: Record) -> None:
    """Keeps all records: a worker that wakes up could create a deleted one anew."""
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
