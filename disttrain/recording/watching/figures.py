"""The figures of the live page. They are drawn by the report's functions."""

from collections.abc import Callable
from functools import partial
from typing import Any

from disttrain.quantities import SIZES
from disttrain.recording.report.contributors import draw_bars, short
from disttrain.recording.report.figures import COLOURS, INCHES, Figure, draw_curve, leave_out_the_start, name_x_axis, to_svg
from disttrain.recording.watching.history import Part, Points
from disttrain.recording.watching.view import Curves, RunView, SiteView

INK = "#1c2330"
SITE_COLOURS = tuple(colour for colour in COLOURS if colour != "#000000")
ONE_OF_MANY = "#8fb3d1"
"""The colour of all sites, if there are more than colours."""
PART_COLOURS: dict[Part, str] = {"counted": "#7fa9cf", "late": "#f0b23e", "left_out": "#b3261e"}
PART_WORDS: dict[Part, str] = {"counted": "counted", "late": "late", "left_out": "left out"}
MOST_ROWS = 128
ROW_INCHES = 0.19


def colour_of(view: RunView, site: SiteView) -> str:
    return SITE_COLOURS[site.number] if len(view.sites) <= len(SITE_COLOURS) else ONE_OF_MANY


def curve_figures(view: RunView) -> list[Figure]:
    figures = []
    own = view.seen_by and f"Site {view.seen_by} alone."
    if view.curves.loss:
        svg = to_svg(partial(_draw_losses, view, "loss", lambda curves: curves.loss))
        figures.append(Figure("Training loss", svg, own or "Dark: the run. Thin: each site."))
    if view.curves.validation:
        svg = to_svg(partial(_draw_losses, view, "validation", lambda curves: curves.validation))
        figures.append(Figure("Validation loss", svg, own or "Dark: the sites that were there, together. Thin: each site."))
    if any(size for _, size in view.curves.sent):
        figures.append(Figure("Bytes", to_svg(partial(_draw_bytes, view)), "The payloads of one site in one exchange."))
    return figures


def _draw_losses(view: RunView, name: str, points_of: Callable[[Curves], Points], axes: Any) -> None:
    for site in view.sites:
        gid = f"{name}-site-{site.number}"  # by which the page highlights it
        draw_curve(axes, points_of(site.curves), color=colour_of(view, site), linewidth=0.9, markersize=2, gid=gid)
    draw_curve(axes, points_of(view.curves), color=INK)
    drawn = (points_of(each.curves) for each in view.sites)
    leave_out_the_start(axes, [[loss for _, loss in sorted(point for points in drawn for point in points)]])
    _name_axes(view, axes, "loss")


def _draw_bytes(view: RunView, axes: Any) -> None:
    largest = max(size for _, size in (*view.curves.sent, *view.curves.received))
    unit = next((unit for unit in ("GB", "MB", "kB") if largest >= SIZES[unit]), "B")
    for label, points, style in (("received", view.curves.received, "-"), ("sent", view.curves.sent, "--")):
        scaled = [(step, size / int(SIZES[unit])) for step, size in points]
        draw_curve(axes, scaled, color=INK, linestyle=style, label=label, markersize=0)
    _name_axes(view, axes, unit)
    axes.set_ylim(0, 1.25 * largest / int(SIZES[unit]))
    axes.legend(frameon=False, ncols=2, loc="upper right", fontsize=9, borderpad=0)


def _name_axes(view: RunView, axes: Any, label: str) -> None:
    name_x_axis(axes, "step")
    axes.set_xlim(0, 1.03 * max(view.step, 1))
    axes.set_ylabel(label)


def parts_figure(view: RunView) -> list[Figure]:
    """Returns the picture of who has had which part in which exchange. Of very many sites, the most absent are shown."""
    if not view.exchanges:
        return []
    shown = sorted(sorted(view.sites, key=lambda site: site.counted)[:MOST_ROWS], key=lambda site: site.number)
    note = "A gap: the exchange has closed without that site."
    if view.exchanges_per_point > 1:
        note = f"A gap: absent. Every {view.exchanges_per_point:,} exchanges are joined, and have the colour of most."
    if hidden := len(view.sites) - len(shown):
        note += f" {hidden} sites that counted more often are not drawn."
    rows = [(short(site.label, 24), _bars(site)) for site in shown]
    height = 0.6 + max(ROW_INCHES * len(rows), 0.28 * min(len(rows), 6))
    return [Figure("", to_svg(partial(draw_bars, rows), (3 * INCHES[0], height)), note)]


def _bars(site: SiteView) -> dict[str, list[tuple[int, int]]]:
    return {colour: [span[:2] for span in site.curves.spans if span.part == part] for part, colour in PART_COLOURS.items()}
