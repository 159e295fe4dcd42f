"""Formats the summary of any run as its closing lines. `core/summary.py` has those that are not about federated rounds."""

from typing import Any

from disttrain.core.formatting import readable_bytes, readable_seconds
from disttrain.core.summary import network_lines, result_lines


def summary_lines(summary: dict[str, Any], unit: str | None) -> list[str]:
    """Returns all lines that are printed at the end of a run. ``unit`` is what the loss is counted per, such as a byte."""
    if "bytes_up" in summary:
        return result_lines(summary, unit, "rounds") + _federated_lines(summary)
    return result_lines(summary, unit) + network_lines(summary)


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
        lines.append(f"one site alone   made {count:,} of the {summary['steps']:,} rounds; see federated.min_sites")
    if "virtual_seconds" in summary:
        lines.append(f"virtual time     {readable_seconds(summary['virtual_seconds'])}, by the clients' simulated speeds")
    return lines
