"""A run's summary.json, and the closing lines that tell it."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from disttrain.process.memory import peak_memory_bytes as peak_memory_bytes
from disttrain.recording.display import _shown, counted_things, readable_bytes, readable_seconds
from disttrain.recording.sites import label_in, site_lines
from disttrain.recording.speeds import speed_lines
from disttrain.waits import WORDS

MEASURED = ("validation_", "worker_validation_", "mean_model_")
"""Prefixes of the names of validation metrics."""


def summary_of(completed: bool, step: int, last: Mapping[str, Any], module: nn.Module, device: torch.device) -> dict[str, Any]:
    """The common part of ``summary.json``, for a run that has made ``step`` steps; ``last`` is its last record."""
    return {
        "status": "finished" if completed else "stopped",
        "steps": step,
        "final_loss": last.get("loss"),
        "validation_loss": last.get("validation_loss"),
        **{name: value for name, value in last.items() if name.startswith(MEASURED)},
        "model": type(module).__name__,
        "peak_memory_bytes": peak_memory_bytes(device),
    }


def summary_lines(summary: dict[str, Any], unit: str | None) -> list[str]:
    seconds, things = summary["seconds"], "rounds" if "bytes_up" in summary else "steps"
    tokens = f", {summary['tokens']:,} {counted_things(unit)}" if summary["tokens"] else ""
    discarded = summary.get("discarded_steps", 0)
    steps = f"{summary['steps'] - discarded} of {summary['steps']}" if discarded else summary["steps"]
    lines = [f"{summary['status']:<16} {steps} {things}{tokens} in {readable_seconds(seconds)}"]
    if discarded:
        lines.append(f"discarded        {discarded:,} step{'s' * (discarded > 1)}, in rounds that had too few sound updates")
    if summary.get("ended_early"):
        lines.append(f"ended early      {summary['ended_early']}")
    if summary.get("cut_off"):
        lines.append(f"left the run     {summary['cut_off']['reason']}")
    lines += [
        f"lost             {label_in(summary, worker)}, {reason}" for worker, reason in summary.get("lost_workers", {}).items()
    ]
    if summary.get("compute") == "emulated":
        lines.append("compute          emulated: nothing was learned, and no weights are exported")
    if summary["validation_loss"] is not None:
        lines.append(f"validation loss  {_shown(summary['validation_loss'], '.4f', f' nats per {unit}' if unit else '')}")
    if summary.get("validation_accuracy") is not None:
        lines.append(f"accuracy         {_shown(summary['validation_accuracy'], '.1%')} in validation")
    if summary.get("validation_margin") is not None:
        lines.append(f"margin           {_shown(summary['validation_margin'], '.2f', ' nats')} in validation")
    lines += site_lines(summary)
    if best := summary.get("best"):
        which = f"{best['value']:.4f} at step {best['step']}" if "step" in best else "was in no record, so there are none"
        lines.append(f"best weights     {best['metric']} {which}")
    if seconds and summary["tokens"]:
        lines.append(f"speed            {summary['tokens'] / seconds:,.0f} {counted_things(unit)}/s")
    return lines + (_federated_lines(summary) if "bytes_up" in summary else _network_lines(summary))


def _network_lines(summary: dict[str, Any]) -> list[str]:
    wire, ddp, exposed = summary["wire_bytes"], summary["ddp_wire_bytes"], summary["exposed_seconds"]
    saved = f", {1 - wire / ddp:.1%} less than torch DDP's {readable_bytes(ddp)}" if ddp > wire else ""
    lines = [f"sent per worker  {readable_bytes(wire)}{saved}"]
    if exposed is not None and summary["seconds"] and (wire or summary.get("workers") != 1):
        lines.append(f"waiting          {_waits(summary)}")
    if late := summary.get("late_steps"):
        lines.append(f"late rounds      the run went on for {late:,} step{'s' * (late > 1)} meanwhile")
    return lines + speed_lines(summary)


def _waits(summary: dict[str, Any]) -> str:
    causes = {WORDS[cause]: seconds for cause, seconds in summary.get("waits", {}).items()}
    rest = max(0.0, summary["exposed_seconds"] - sum(causes.values()))
    slower = min(rest, summary.get("waiting_for_slower_seconds", 0.0))
    shares = {words: seconds / summary["seconds"] for words, seconds in (causes | {"for a slower worker": slower}).items()}
    network = f"{(rest - slower) / summary['seconds']:.1%} of the time for the network"
    *first, last = [network, *(f"{share:.1%} {words}" for words, share in shares.items() if share >= 0.0005)]
    return ", ".join([*first, f"and {last}"]) if first else last


def _federated_lines(summary: dict[str, Any]) -> list[str]:
    scored = f", and losses of {summary['samples_scored']:,} for the curriculum" if summary["samples_scored"] else ""
    void = f", {summary['void_rounds']:,} rounds without effect" if summary["void_rounds"] else ""
    lines = [
        f"clients          {summary['clients_used']:,} answers used, {summary['clients_lost']:,} lost{void}",
        f"sent             up {readable_bytes(summary['bytes_up'])}, down {readable_bytes(summary['bytes_down'])}",
        f"gradients        {summary['gradient_evaluations']:,} of single samples{scored}",
    ]
    if 0 < summary.get("validating_sites", 0) < summary.get("clients", 0):
        lines.append(f"validated by     {summary['validating_sites']} of {summary['clients']} sites; the others were absent")
    if count := summary.get("lone_rounds"):
        lines.append(f"one site alone   made {count:,} of the {summary['steps']:,} rounds; see federated.min_completion")
    if "virtual_seconds" in summary:
        lines.append(f"virtual time     {readable_seconds(summary['virtual_seconds'])}, by the clients' simulated speeds")
    return lines
