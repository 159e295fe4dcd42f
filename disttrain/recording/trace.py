"""Writes ``trace.json``: each worker's activity over time, for https://ui.perfetto.dev or chrome://tracing. Both work offline.

The format is Chrome's "Trace Event Format": a process for each rank, a thread for each row, and complete events in microseconds.
In this file, a ``row`` is a track in the viewer, and a ``span`` is one bar on it.

Every worker writes its part to a file of its own. The worker that writes the run folder joins the parts at the end.
"""

import json
import shutil
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from disttrain.recording.run_folder import RunFolder, write_atomically
from disttrain.worlds.trace import Span, Trace

ROWS = ("step", "compute", "optimizer", "strategy", "exposed communication")
"""The first rows, from the top. All other rows follow in alphabetical order."""
TIMEOUT_SECONDS = 10.0
POLL_SECONDS = 0.05
OVERLAP_TOLERANCE_SECONDS = 1e-4
"""Seconds by which spans may overlap and still share a row: clocks are read one after the other. The later span is shortened."""


def write_part(directory: Path, rank: int, trace: Trace) -> None:
    """Writes a worker's spans for :func:`join_parts`, in microseconds of the worker's clock.

    Microseconds since 1970 would be too large for a float to tell spans apart. ``epoch`` is the time at which that clock was 0,
    and ``dropped`` counts the spans beyond the trace's limit.
    """
    rows = [(row, [(name, 1e6 * start, 1e6 * (end - start)) for _, name, start, end in spans]) for row, spans in _rows(trace)]
    directory.mkdir(exist_ok=True)
    write_atomically(_part(directory, rank), json.dumps({"dropped": trace.dropped, "epoch": trace.epoch, "rows": rows}))


def join_parts(directory: Path, ranks: Sequence[int], folder: RunFolder, timeout: float = TIMEOUT_SECONDS) -> list[int]:
    """Joins the parts that arrive in time into ``trace.json``, and removes them. Returns the ranks whose parts are missing."""
    deadline = time.monotonic() + timeout
    while (missing := [rank for rank in ranks if not _part(directory, rank).exists()]) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    parts = {rank: json.loads(_part(directory, rank).read_text()) for rank in ranks if rank not in missing}
    dropped = {f"rank {rank}": part["dropped"] for rank, part in parts.items() if part["dropped"]}
    first = min((part["epoch"] for part in parts.values()), default=0.0)
    events = [event for rank, part in parts.items() for event in _events(rank, part["rows"], 1e6 * (part["epoch"] - first))]
    document = {"traceEvents": events, "displayTimeUnit": "ms", "otherData": {"dropped": dropped, "missing_ranks": missing}}
    write_atomically(folder.trace, json.dumps(document))
    shutil.rmtree(directory, ignore_errors=True)
    return missing


def _part(directory: Path, rank: int) -> Path:
    return directory / f"{rank}.json"


def _rows(trace: Trace) -> Iterator[tuple[str, list[Span]]]:
    """Yields the spans of each row, in order. Overlapping spans go to further rows with the same name and a number."""
    named: dict[str, list[list[Span]]] = {}
    for span in sorted(trace.spans, key=lambda each: each.start):
        rows = named.setdefault(span.row, [])
        free = next((row for row in rows if row[-1].end <= min(span.start + OVERLAP_TOLERANCE_SECONDS, span.end)), None)
        if free is None:
            rows.append([span])
        else:
            free.append(span._replace(start=max(span.start, free[-1].end)))
    for name in sorted(named, key=lambda row: (ROWS.index(row) if row in ROWS else len(ROWS), row)):
        for number, row in enumerate(named[name], 1):
            yield name if number == 1 else f"{name} ({number})", row


def _events(rank: int, rows: Sequence[tuple[str, list[Any]]], ahead: float) -> Iterator[dict[str, Any]]:
    """Yields the trace events of one worker, whose clock began ``ahead`` microseconds after the earliest worker's."""
    yield {"ph": "M", "pid": rank, "name": "process_name", "args": {"name": f"rank {rank}"}}
    yield {"ph": "M", "pid": rank, "name": "process_sort_index", "args": {"sort_index": rank}}
    for thread, (row, spans) in enumerate(rows):
        where = {"pid": rank, "tid": thread}
        yield {"ph": "M", **where, "name": "thread_name", "args": {"name": row}}
        yield {"ph": "M", **where, "name": "thread_sort_index", "args": {"sort_index": thread}}
        for name, start, duration in spans:
            yield {"ph": "X", **where, "name": name, "ts": round(start + ahead, 3), "dur": round(duration, 3)}
