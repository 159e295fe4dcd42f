"""Deletes what nobody needs any more. Whoever has closed a round does that."""

from contextlib import suppress

from disttrain.elastic.protocol import figures, thinning
from disttrain.elastic.protocol.connection import Connection, Forgotten
from disttrain.elastic.protocol.messages import Record
from disttrain.elastic.protocol.run_state import RunState

ROUNDS_TO_SWEEP, HEAVY_BYTES = 32, 16 * 2**20
"""A bucket bills a listing before each deletion. So it loses so many rounds at a time, unless a round has so many bytes."""


def clean_up(run_state: RunState, previous: Record, record: Record) -> None:
    """Keeps all records in a bucket, where a worker that wakes up could create a deleted one anew."""
    connection, start = run_state.connection, run_state.spec.start
    _delete_payloads(connection, previous, record)
    if previous.number == start and run_state.spec.least > run_state.spec.founders:
        connection.delete(f"snapshot/{start}/")
    if connection.store.has_series:
        for index in thinning.needless(thinning.past_of(previous, start), thinning.past_of(record, start)):
            _forget_record(connection, start + 1 + index)
        if record.number % ROUNDS_TO_SWEEP == 0:
            _delete_leftovers(connection, record)


def forget_meeting(connection: Connection, name: str) -> None:
    """Deletes an old exchange aside. Whoever still comes to it hears only itself, as after skipping its step."""
    if connection.store.has_series:
        connection.forget(f"agreed/{name}")
        connection.delete(f"aside/{name}/")


def _delete_leftovers(connection: Connection, record: Record) -> None:
    """Deletes what came after its round's cleanup, and what a process has left that died before it could clean up."""
    rounds = {name.split("/")[1] for name in connection.names("round/")}
    if folders := [f"round/{each}/" for each in sorted(rounds) if each.isdecimal() and int(each) < record.kept_from]:
        connection.delete_many(folders)


def _forget_record(connection: Connection, number: int) -> None:
    if connection.store.boxes is not None:
        with suppress(Forgotten):
            connection.forget(figures.name_of(Record.decode(connection.await_object(f"record/{number}"))))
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
