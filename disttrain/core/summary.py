"""Formats a run's summary as the lines that are printed at its end.

The lines cover losses, bytes and waiting, each worker's speed and share, and each site's validation loss and faults. The report
reuses the workers' rows and the sites' names.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from disttrain.core.formatting import counted_things, format_metric, nats_per, readable_bytes, readable_seconds
from disttrain.core.waits import WORDS

DDP = "torch DDP"
"""The name of the exchange that a run is compared with, unless its program has another."""
MOST_LINES = 8
"""The maximum number of workers in the closing lines. With more workers, only the fastest and the slowest are named."""
LEAST_SHARE = 0.05
"""The share of a run's bytes from which the program's own collectives get a line."""
MEASURED = ("validation_", "worker_validation_", "mean_model_")
"""Prefixes of the names of validation metrics."""


class WorkerRow(NamedTuple):
    """A worker's number, its speed and its share of the work, each as text."""

    worker: str
    speed: str
    share: str


def worker_rows(summary: Mapping[str, Any]) -> list[WorkerRow]:
    """Returns a row for each worker of which something is known. The summary may have been read from a damaged file."""
    speeds = _with_text_keys(summary.get("worker_speeds"))
    shares = _with_text_keys(summary.get("shares"))
    rates = _rates(summary)
    workers = dict.fromkeys([*speeds, *shares])
    return [
        WorkerRow(worker, _speed(speeds.get(worker), bool(shares)), _share(shares.get(worker), rates.get(worker, 1.0)))
        for worker in workers
    ]


def speed_lines(summary: Mapping[str, Any]) -> list[str]:
    rows = worker_rows(summary)
    speeds = _with_text_keys(summary.get("worker_speeds"))
    if len(rows) > MOST_LINES:
        shares = _with_text_keys(summary.get("shares"))
        ranked = sorted(rows, key=lambda row: speeds.get(row.worker, {}).get("samples_per_second", shares.get(row.worker, 0)))
        rows = [ranked[-1], ranked[0]]
    if len(rows) < 2:
        return []
    return [_speed_line(label_in(summary, row.worker), row) for row in rows if row.speed or row.share]


def _speed_line(label: str, row: WorkerRow) -> str:
    speed = f"{row.speed} without waiting" if row.speed else ""
    return f"{label:<16} {', '.join(filter(None, [speed, row.share]))}"


def _with_text_keys(table: Any) -> dict[str, Any]:
    return {str(worker): value for worker, value in table.items()} if isinstance(table, dict) else {}


def _positive(value: Any) -> float:
    """Returns a plausible positive number as it is, and 0 for anything else that a damaged file may hold."""
    return float(value) if isinstance(value, int | float) and 0 < value < 1e18 else 0.0


def _noun(singular: str, count: float) -> str:
    return f"{singular}s" if count > 1 else singular


def _rates(summary: Mapping[str, Any]) -> dict[str, float]:
    """Returns the share of the steps in which each worker trained at the end."""
    paces = list(_with_text_keys(summary.get("pace")).values())  # the workers' counts of steps, after each change
    if not paces or not isinstance(paces[-1], list | tuple):
        return {}
    counts = [_positive(count) for count in paces[-1]]
    return {str(worker): count / max(counts) for worker, count in enumerate(counts) if count}


def _speed(measured: Any, counts_samples: bool) -> str:
    """Formats a worker's speed; empty if it is unknown. If batch sizes were unknown, ``work`` has counted steps, not samples."""
    work, steps, busy = (_positive(_with_text_keys(measured).get(key)) for key in ("work", "steps", "busy_seconds"))
    if not (busy and steps):
        return ""
    things = "samples" if counts_samples or work != steps else "steps"
    speed = work / busy
    number_format = ",.0f" if speed >= 100 else ".3g"
    return f"{speed:{number_format}} {things}/s"


def _share(samples: Any, rate: float) -> str:
    count = _positive(samples)
    own = f"{count:,.0f} {_noun('sample', count)}" if count else ""
    if rate < 1:
        return f"{own or 'trains'} in {rate:.0%} of the steps"
    return f"{own} in a step" if own else ""


def label_in(summary: Mapping[str, Any], worker: int | str) -> str:
    """Returns a worker's name in a summary, which may have been read from a damaged file."""
    name = _with_text_keys(summary.get("sites")).get(str(worker))
    return name if isinstance(name, str) else f"worker {worker}"


def site_losses_text(validations: Mapping[int, Mapping[str, Any]], label: Callable[[int], str]) -> str:
    """Formats the sites' validation losses as one line. ``label`` returns a site's name."""
    return "; ".join(f"{_validation_text(result)} at {label(site)}" for site, result in sorted(validations.items()))


def site_lines(summary: Mapping[str, Any]) -> list[str]:
    """Returns the closing lines about each site's validation loss, and about this site's non-finite or left-out updates."""
    lines = []
    for site, result in summary.get("site_validation", {}).items():
        when = "" if result["step"] == summary["steps"] else f", at step {result['step']}"
        alone = f"; trained alone, {result['alone']:.4f} at best" if "alone" in result else ""
        others = "".join(f", {name} {format_metric(value, '.4g')}" for name, value in result.get("metrics", {}).items())
        lines.append(f"validation at    {label_in(summary, site)}: loss {_validation_text(result)}{others}{when}{alone}")
    steps = summary.get("non_finite_steps")
    if steps:
        lines.append(f"not finite       the gradients of {steps:,} {_noun('step', steps)} here, which changed nothing")
    times = summary.get("recoveries")
    if times:
        lines.append(f"left out         this site's updates, {times} {_noun('time', times)}, because they were not sound")
    return lines


def _validation_text(validation: Mapping[str, Any]) -> str:
    loss = "unknown" if validation["loss"] is None else f"{validation['loss']:.4f}"
    noun = "sample" if validation["samples"] == 1 else "samples"
    return f"{loss} on {validation['samples']:,} {noun}"


def result_lines(summary: dict[str, Any], unit: str | None = None, things: str = "steps") -> list[str]:
    """Returns the lines about a run's length and its losses. ``things`` is what the summary's ``steps`` counts."""
    seconds = summary["seconds"]
    tokens = f", {summary['tokens']:,} {counted_things(unit)}" if summary["tokens"] else ""
    discarded = summary.get("discarded_steps", 0)
    steps = f"{summary['steps'] - discarded} of {summary['steps']}" if discarded else summary["steps"]
    lines = [f"{summary['status']:<16} {steps} {things}{tokens} in {readable_seconds(seconds)}"]
    if discarded:
        lines.append(f"discarded        {discarded:,} {_noun('step', discarded)}, in rounds that had too few sound updates")
    if summary.get("ended_early"):
        lines.append(f"ended early      {summary['ended_early']}")
    if summary.get("cut_off"):
        lines.append(f"left the run     {summary['cut_off']['reason']}")
    for worker, reason in summary.get("lost_workers", {}).items():
        lines.append(f"lost             {label_in(summary, worker)}, {reason}")
    if summary.get("compute") == "emulated":
        lines.append("compute          emulated: nothing was learned, and no weights are exported")
    if summary["validation_loss"] is not None:
        loss_unit = f" {nats_per(unit)}".rstrip()
        lines.append(f"validation loss  {format_metric(summary['validation_loss'], '.4f', loss_unit)}")
    lines += _merge_lines(summary)
    if summary.get("validation_accuracy") is not None:
        lines.append(f"accuracy         {format_metric(summary['validation_accuracy'], '.1%')} in validation")
    if summary.get("validation_margin") is not None:
        lines.append(f"margin           {format_metric(summary['validation_margin'], '.2f', ' nats')} in validation")
    lines += site_lines(summary)
    best = summary.get("best")
    if best:
        which = f"{best['value']:.4f} at step {best['step']}" if "step" in best else "was in no record, so there are none"
        direction = f", its {best['direction']}" if "direction" in best else ""
        lines.append(f"best weights     {best['metric']} {which}{direction}")
    if seconds and summary["tokens"]:
        lines.append(f"speed            {summary['tokens'] / seconds:,.0f} {counted_things(unit)}/s")
    return lines


def _merge_lines(summary: dict[str, Any]) -> list[str]:
    before = summary.get("worker_validation_loss_mean")
    after = summary["validation_loss"]
    if summary.get("strategy") != "gossip" or summary["status"] != "finished" or before is None or after is None:
        return []
    change = f"{'gained' if after <= before else 'lost'} {abs(before - after):.4f}"
    return [f"the merge        has {change}: the workers' own models had a loss of {before:.4f}"]


def network_lines(summary: dict[str, Any]) -> list[str]:
    """Returns the lines about bytes, waiting and the workers' speeds."""
    wire_bytes = summary["wire_bytes"]
    own = summary.get("own_exchange") or {"name": DDP, "bytes": summary["ddp_wire_bytes"], "is_estimate": False}
    exposed = summary["exposed_seconds"]
    host_bytes = summary.get("host_bytes")
    saving = _saved(wire_bytes, own) if host_bytes is None else ""
    lines = [f"sent per worker  {readable_bytes(wire_bytes)}{saving}"]
    if host_bytes is not None:  # DDP's ring leaves each host once, with the bytes of one worker
        lines.append(f"between hosts    {readable_bytes(host_bytes)} from this host{_saved(host_bytes, own)}")
    program = summary.get("program")
    if program and program["bytes"] >= LEAST_SHARE * (wire_bytes if host_bytes is None else host_bytes):
        size, largest = readable_bytes(program["bytes"]), readable_bytes(program["its_bytes"])
        part = "all" if size == largest else largest
        lines.append(f"the program      has sent {size} by itself, {part} of it by {program['largest_source']}. No strategy "
                     "compresses that, and both figures include it")  # fmt: skip
    had_others = wire_bytes or summary.get("workers") != 1
    if exposed is not None and summary["seconds"] and had_others:
        lines.append(f"waiting          {_waits(summary)}")
    faster = summary.get("faster_strategy")
    if faster:
        lines.append(f"advice           compressing took {faster['coding_seconds']:.1f} s, and saved an estimated "
                     f"{faster['saved_seconds']:.1f} s on the network compared with {faster['name']}: "
                     f"use strategy.name={faster['name']}")  # fmt: skip
    late = summary.get("late_steps")
    if late:
        lines.append(f"late rounds      the run went on for {late:,} {_noun('step', late)} meanwhile")
    return lines + speed_lines(summary)


def _saved(sent: int, own: Mapping[str, Any]) -> str:
    """Returns a clause that compares the bytes ``sent`` with the program's ``own``; empty if these are about equal, or 0."""
    theirs = own["bytes"]
    if not theirs or theirs <= sent < 1.01 * theirs:  # ddp itself sends a little more, for the workers' status
        return ""
    size = f"estimated {readable_bytes(theirs)}" if own["is_estimate"] else readable_bytes(theirs)
    return f", {abs(1 - sent / theirs):.1%} {'less' if sent < theirs else 'more'} than {own['name']}'s {size}"


def _waits(summary: dict[str, Any]) -> str:
    """Formats the shares of the time in which this worker has waited. What has no other cause counts for the network."""
    causes = {WORDS[cause]: seconds for cause, seconds in summary.get("waits", {}).items()}
    causes["for compressing"] = summary.get("coding_seconds", 0.0)
    causes["for compiling"] = summary.get("compiling_seconds", 0.0)
    rest = max(0.0, summary["exposed_seconds"] - sum(causes.values()))
    slower = min(rest, summary.get("waiting_for_slower_seconds", 0.0))
    causes["for a slower worker"] = slower
    parts = [f"{(rest - slower) / summary['seconds']:.1%} of the time for the network"]
    for words, seconds in causes.items():
        share = seconds / summary["seconds"]
        if share >= 0.0005:  # less would be printed as 0.0%
            parts.append(f"{share:.1%} {words}")
    if len(parts) > 1:
        parts[-1] = f"and {parts[-1]}"
    return ", ".join(parts)
