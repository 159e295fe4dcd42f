"""Brings a new or lagging worker into a run from a snapshot of a member's state, while the run goes on.

The worker posts a notice. The next record orders a snapshot from the longest-serving member, and keeps all later payloads. The
worker fetches the snapshot while it is uploaded, and replays the rounds since. Newcomers that ask meanwhile get the same one.

If the first round waits for newcomers, no record can order anything. So the first worker keeps its first state ready for them. If
the payloads after a worker's snapshot were deleted before it caught up, rounds wait for it during its next try.

The training loop's thread calls the public functions. Background threads make all transfers, and only :func:`load` waits.
"""

import zlib
from contextlib import suppress
from functools import partial

from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import POLLS_PER_SILENCE, Forgotten
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import Record, SnapshotHead
from disttrain.hub.protocol.pieces import STREAMS, Streams, download, upload
from disttrain.hub.store.base import Damaged

UPLOADS = STREAMS // 4
"""The pieces of a snapshot that are uploaded at a time. Payloads get most of the link."""
SAMPLE_BYTES = 4096
SILENCES_UNTIL_DESERTED = 6
DESERTED = "no worker trains in this run any more, so its line is used up; a new start needs a new line"
DESERTED_IN_PRIVATE = "no site trains in this run any more: its owner lets it go on by `disttrain continue-run`"
FAILED_EARLY = "no site trains in this run, which had hardly begun: start all of its sites again, with the same line"


class NobodyLeft(Exception):
    """No member can write a snapshot, because the run has ended or all are lost."""


def write(log: Log, state: bytes) -> None:
    """Starts to upload ``state``, which is this worker's after ``log.last``, for every open order."""
    head = SnapshotHead(after_round=log.last.number, size=len(state))
    while log.orders:
        log.note_snapshot(order := log.orders.popleft())
        log.connection.spawn(_upload, log, order, head, state)


def awaits_newcomers(log: Log) -> bool:
    """Returns whether the first round is open, and needs more workers than have begun the run."""
    spec = log.run_state.spec
    return log.run_state.newest.number == spec.start and spec.least > spec.founders


def offer_first_state(log: Log, state: bytes) -> None:
    """Keeps the first worker's ``state`` until the first round has closed, and uploads it once a newcomer asks."""
    run_state, start = log.run_state, log.run_state.spec.start

    def upload_if_asked() -> None:
        log.connection.wait_for(lambda: not log.is_wanted(start) or any(each.kind == "load" for each in run_state.notices))
        if log.is_wanted(start):
            _upload(log, start, SnapshotHead(after_round=start, size=len(state)), state)

    log.note_snapshot(start)
    log.connection.spawn(upload_if_asked)


def _upload(log: Log, order: int, head: SnapshotHead, state: bytes) -> None:
    connection = log.connection
    folder = log.run_state.folder_of(f"snapshot/{order}", log.worker)

    def is_needless() -> bool:
        return not log.is_wanted(order)

    connection.create(f"{folder}head", head.encode(), is_needless)
    transfer = upload(Streams(connection, UPLOADS), folder, state, is_needless, pack=_packed)
    connection.wait_for(lambda: transfer.complete or is_needless())
    if is_needless() and not log.run_state.is_private:
        connection.delete(folder)


def _packed(piece: bytes) -> bytes:
    """Deflates a piece if samples from its ends compress well, as zeros do, and the mean of a few workers' signs."""
    sample = piece[:SAMPLE_BYTES] + piece[-SAMPLE_BYTES:]
    if len(zlib.compress(sample, 1)) > 0.8 * len(sample):
        return piece
    return min(piece, zlib.compress(piece, 1), key=len)


def _unpacked(data: bytes, size: int) -> bytes | None:
    """Returns the piece of ``size`` bytes that ``data`` holds; None if it holds none."""
    try:
        piece = data if len(data) == size else zlib.decompressobj().decompress(data, size)
    except zlib.error:
        return None
    return piece if len(piece) == size else None


def load(log: Log) -> bytearray:
    """Returns a member's state, and moves ``log`` to the round after which it was taken.

    Raises:
        NobodyLeft: if there is no member any more.
        Cancelled: if the connection is given up.
    """
    log.has_lost_track = True
    loaded: list[tuple[Record, bytearray] | NobodyLeft] = []

    def fetch_snapshot() -> None:
        try:
            while not loaded:
                with suppress(Forgotten):  # this process has slept for very long meanwhile
                    if found := _try_to_load(log):
                        loaded.append(found)
        except NobodyLeft as error:
            loaded.append(error)

    log.connection.spawn(fetch_snapshot)  # so that giving up ends the wait at once
    log.connection.wait_for(lambda: loaded)
    if isinstance(loaded[0], NobodyLeft):
        raise loaded[0]
    record, state = loaded[0]
    log.go_on_after(record)
    return state


def _try_to_load(log: Log) -> tuple[Record, bytearray] | None:
    run_state = log.run_state
    record, tried = run_state.newest, log.last_order
    notice = log.ask_for_a_snapshot()
    if tried is None and awaits_newcomers(log) and not log.last_sent:
        log.last_order = run_state.spec.start
        found = _download(log, rules.first_record(run_state.spec).model_copy(update={"snapshot_by": 0}))
        if found or awaits_newcomers(log):  # only a second request lets that round close
            return found
    order = _await_order(log, record, notice)
    log.last_order = order.number
    was_outrun = tried is not None and record.loading.get(log.worker) != tried and record.kept_from > tried + 1
    return _download(log, order, makes_rounds_wait=was_outrun)


def _await_order(log: Log, record: Record, notice: int) -> Record:
    """Returns the record that orders the snapshot for the request ``notice``, which was posted after ``record``.

    That may be an earlier record, whose snapshot other newcomers load too.
    """
    run_state = log.run_state
    while record.notices <= notice:
        _await_round(log, record.number + 1)
        record = run_state.record(max(record.number + 1, run_state.newest.loading.get(log.worker, 0)))
    order = record.loading.get(log.worker, record.number)
    return record if order == record.number else run_state.record(order)


def _await_round(log: Log, number: int) -> None:
    """Waits until a round has closed, for as long as some member shows life."""
    run_state = log.run_state

    def is_decided() -> bool:
        return run_state.newest.number >= number or run_state.is_over or run_state.is_deserted(but=log.worker)

    run_state.wait_while_anybody_lives(is_decided, SILENCES_UNTIL_DESERTED)
    if run_state.newest.number < number:
        deserted = DESERTED_IN_PRIVATE if run_state.is_private else DESERTED
        raise NobodyLeft("the run has ended" if run_state.is_over else FAILED_EARLY if run_state.may_begin_again else deserted)


def _download(log: Log, order: Record, makes_rounds_wait: bool = False) -> tuple[Record, bytearray] | None:
    """Returns the snapshot, and the record after which it was taken; None if it will not come."""
    data = _await_part(log, order, "head")
    if data is None:
        return None
    head = SnapshotHead.decode(data)
    if head.after_round < log.last_sent:
        return None  # the worker would go through a round again in which the others may count its old payload
    if makes_rounds_wait:
        log.make_rounds_wait()
    state = download(Streams(log.connection), head.size, partial(_fetch_piece, log, order))
    return None if state is None else (log.run_state.record(head.after_round), state)


def _fetch_piece(log: Log, order: Record, number: int, size: int) -> bytes | None:
    data = _await_part(log, order, number)
    piece = None if data is None else _unpacked(data, size)
    if piece is not None:
        log.note_progress()
    return piece


def _await_part(log: Log, order: Record, part: int | str) -> bytes | None:
    """Returns a part of a snapshot; None if it is damaged, or its writer has failed."""
    run_state, connection = log.run_state, log.connection
    signs, quiet_polls = None, 0
    folder = run_state.folder_of(f"snapshot/{order.number}", order.snapshot_by or 0)
    while quiet_polls < SILENCES_UNTIL_DESERTED * POLLS_PER_SILENCE:
        try:
            data = connection.get(f"{folder}{part}", connection.timeouts.heartbeat, may_be_damaged=True)
        except Damaged:
            return None
        if data is not None:
            return data
        newest, writer = run_state.newest, order.snapshot_by
        excused = rules.news(order, run_state.notices)
        is_kept = newest.loading.get(log.worker, run_state.spec.start) == order.number and log.is_wanted(order.number)
        if writer is None or writer not in newest.members or writer in excused or not is_kept:
            return None
        now = (newest.number, run_state.count_heartbeats(newest.number + 1, writer), connection.lasting_failures)
        quiet_polls = quiet_polls + 1 if now == signs else 0
        signs = now
    return None
