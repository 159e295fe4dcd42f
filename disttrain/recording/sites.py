"""Tells of a run's sites: their names, their figures on their own held-out data, and their faults."""

from collections.abc import Callable, Mapping
from typing import Any


def label_in(summary: Mapping[str, Any], worker: int | str) -> str:
    """Returns a worker's name in a summary, which may have been read from a damaged file."""
    names = summary.get("sites")
    name = {str(key): each for key, each in names.items()}.get(str(worker)) if isinstance(names, dict) else None
    return name if isinstance(name, str) else f"worker {worker}"


def figures_text(figures: Mapping[int, Mapping[str, Any]], label: Callable[[int], str]) -> str:
    return "; ".join(f"{_figure(each)} at {label(site)}" for site, each in sorted(figures.items()))


def site_lines(summary: Mapping[str, Any]) -> list[str]:
    """Returns closing lines."""
    lines = []
    for site, each in summary.get("site_validation", {}).items():
        when = "" if each["step"] == summary["steps"] else f", at step {each['step']}"
        alone = f"; trained alone, {each['alone']:.4f} at best" if "alone" in each else ""
        lines.append(f"validation at    {label_in(summary, site)}: loss {_figure(each)}{when}{alone}")
    if count := summary.get("non_finite_steps"):
        lines.append(f"not finite       the gradients of {count:,} step{'s' * (count > 1)} here, which changed nothing")
    if count := summary.get("recoveries"):
        lines.append(f"left out         this site's updates, {count} time{'s' * (count > 1)}, because they were not sound")
    return lines


def _figure(figure: Mapping[str, Any]) -> str:
    loss = "unknown" if figure["loss"] is None else f"{figure['loss']:.4f}"
    return f"{loss} on {figure['samples']:,} sample{'s' * (figure['samples'] != 1)}"
