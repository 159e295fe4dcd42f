"""Tells each worker's speed and share, from a run's summary: for its closing lines, and for the report."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from disttrain.recording.sites import label_in

MOST_LINES = 8
"""With more workers, the closing lines name the fastest and the slowest only."""


class WorkerRow(NamedTuple):
    worker: str
    speed: str
    share: str


def worker_rows(summary: Mapping[str, Any]) -> list[WorkerRow]:
    """Returns a row for each worker of which something is known. The summary may have been read from a damaged file."""
    speeds, shares = _by_worker(summary.get("worker_speeds")), _by_worker(summary.get("shares"))
    rates = _rates(summary)
    workers = dict.fromkeys([*speeds, *shares])
    return [
        WorkerRow(worker, _speed(speeds.get(worker), bool(shares)), _share(shares.get(worker), rates.get(worker, 1.0)))
        for worker in workers
    ]


def speed_lines(summary: Mapping[str, Any]) -> list[str]:
    rows, speeds = worker_rows(summary), _by_worker(summary.get("worker_speeds"))
    if len(rows) > MOST_LINES:
        shares = _by_worker(summary.get("shares"))
        ranked = sorted(rows, key=lambda row: speeds.get(row.worker, {}).get("samples_per_second", shares.get(row.worker, 0)))
        rows = [ranked[-1], ranked[0]]
    return [f"{label_in(summary, row.worker):<16} {', '.join(filter(None, row[1:]))}" for row in rows if len(rows) > 1]


def _by_worker(table: Any) -> dict[str, Any]:
    return {str(worker): value for worker, value in table.items()} if isinstance(table, dict) else {}


def _positive(value: Any) -> float:
    return float(value) if isinstance(value, int | float) and 0 < value < 1e18 and math.isfinite(value) else 0.0


def _rates(summary: Mapping[str, Any]) -> dict[str, float]:
    """Returns the share of the steps in which each worker trained at the end."""
    *_, counts = [[], *_by_worker(summary.get("pace")).values()]
    counts = [_positive(each) for each in counts] if isinstance(counts, list | tuple) else []
    return {str(worker): count / max(counts) for worker, count in enumerate(counts) if count}


def _speed(facts: Any, counts_samples: bool) -> str:
    """Without shares, the batches were a loop's own, and their sizes may be unknown."""
    work, steps, busy = (_positive(_by_worker(facts).get(key)) for key in ("work", "steps", "busy_seconds"))
    if not (busy and steps):
        return ""
    speed, things = (work / busy, "samples") if counts_samples or work != steps else (steps / busy, "steps")
    return f"{speed:{',.0f' if speed >= 100 else '.3g'}} {things}/s"


def _share(samples: Any, rate: float) -> str:
    own = f"{count:,.0f} sample{'s' * (count > 1)}" if (count := _positive(samples)) else ""
    if rate < 1:
        return f"{own or 'trains'} in {rate:.0%} of the steps"
    return own and f"{own} in a step"
