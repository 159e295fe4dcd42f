"""The page of ``disttrain compare``: one table, and one picture of loss against predicted time."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.recording.report.figures import COLOURS, DASHES, draw_curve, to_svg
from disttrain.recording.report.page import Headline, fill
from disttrain.recording.run_folder import write_atomically

INCHES = (9.0, 4.4)
WIDE_RATIO = 4.0
"""The axis of time is logarithmic if the slowest row takes at least this many times as long as the fastest."""
LONGEST_LABEL = 28
BASELINE_COLOURS = ("#8a8f98", "#000000")
"""The colours of the first two rows: one worker alone, and DDP."""
ROW_COLOURS = (*(each for each in COLOURS if each not in BASELINE_COLOURS), "#6A3D9A", "#C2185B")


class TimedCurve(NamedTuple):
    """A row's name, and the seconds and the loss of each of its validations."""

    name: str
    points: Sequence[tuple[float, float]]


def write_comparison_page(
    path: Path,
    title: str,
    setting: dict[str, str],
    headlines: Sequence[Headline],
    table: Sequence[Sequence[str]],
    legend: str,
    winner: str | None,
    curves: Sequence[TimedCurve],
    target: float | None,
    notes: Sequence[tuple[str, str]],
    command: str,
) -> None:
    """Writes the page. ``table`` has the columns' titles, and then a row for each of the ``curves``. ``target`` is DDP's loss."""
    has_picture = any(curve.points for curve in curves)
    text = fill(
        "page.compare.html",
        title=title,
        setting=[(label, line) for label, line in setting.items() if line],
        headlines=headlines,
        columns=table[0],
        rows=[(_style(index)["color"], cells) for index, cells in enumerate(table[1:])],
        legend=legend,
        winner=winner,
        picture=to_svg(partial(_draw, curves, target), INCHES) if has_picture else "",
        notes=notes,
        command=command,
    )
    write_atomically(path, text.encode("utf-8", "replace").decode("utf-8"))  # file names may not be valid text


def _style(index: int) -> dict[str, Any]:
    if index < len(BASELINE_COLOURS):
        return {"color": BASELINE_COLOURS[index]}
    turn, place = divmod(index - len(BASELINE_COLOURS), len(ROW_COLOURS))
    return {"color": ROW_COLOURS[place], "linestyle": DASHES[turn % len(DASHES)]}


def _draw(curves: Sequence[TimedCurve], target: float | None, axes: Any) -> None:
    for index, (name, points) in enumerate(curves):
        label = name if len(name) <= LONGEST_LABEL else f"{name[: LONGEST_LABEL // 2]}…{name[1 - LONGEST_LABEL // 2 :]}"
        draw_curve(axes, points, **_style(index), label=label)
        draw_curve(axes, points[-1:], **_style(index), markersize=8)
    if target is not None:
        axes.axhline(target, color="#5b6472", linewidth=1, linestyle=":", label="the final loss of ddp")
    ends = [curve.points[-1] for curve in curves if curve.points]
    if max(ends)[0] >= WIDE_RATIO * min(ends)[0] > 0:
        axes.set_xscale("log")
        axes.tick_params(axis="x", which="both", length=3, pad=4)
        axes.xaxis.set_major_formatter("{x:g}")
        axes.xaxis.set_minor_formatter(lambda value, _: f"{value:g}" if f"{value:e}"[0] in "25" else "")
    _fit_losses(axes, [curve.points for curve in curves if curve.points])
    axes.set_xlabel("predicted time (s)")
    axes.set_ylabel("validation loss")
    axes.figure.legend(frameon=False, loc="outside right upper", fontsize=9)


def _fit_losses(axes: Any, curves: Sequence[Sequence[tuple[float, float]]]) -> None:
    """Shows the losses up to the usual one of a first validation. A row that has learned nothing would flatten all others."""
    low = min(loss for points in curves for _, loss in points)
    firsts, lasts = (sorted(points[place][1] for points in curves) for place in (0, -1))
    high = max(firsts[len(firsts) // 2], lasts[len(lasts) // 2])
    high = max([high, *(loss for loss in lasts if loss - low < 2 * (high - low))])
    if high > low:
        axes.set_ylim(low - 0.05 * (high - low), high + 0.05 * (high - low))
