"""The view of a run as a page. Its frame asks for the parts again and again; the templates escape every text from a run."""

import threading
import time
from importlib import import_module

from disttrain.recording.display import readable_bytes, readable_seconds
from disttrain.recording.report.page import Headline, fill
from disttrain.recording.watching import figures, text
from disttrain.recording.watching.view import RunView

TONES = {
    "good": ("training", "finished", "done"),
    "warning": ("waiting", "stopping", "unreachable", "late", "silent"),
    "bad": ("hub_full", "abandoned", "left_out", "lost", "gone"),
}
"""The colours of the run's and the sites' states. Others are grey."""
MOST_NAMED = 4
"""So many sites in trouble are named at the top."""
SECONDS_BETWEEN_DRAWINGS = 2.0
DRAWING_SHARE = 0.1
"""Drawing takes at most this share of a core, for the machine may train, too."""


def tone_of(state: str) -> str:
    return next((tone for tone, states in TONES.items() if state in states), "")


def frame(title: str) -> str:
    return fill("page.live.html", title=title)


def news(view: RunView) -> dict[str, str]:
    """Returns the parts without figures, by the ids of their places."""
    troubled = [site for tone in ("bad", "warning") for site in view.sites if tone_of(site.state) == tone]
    contents = {
        "view": view,
        "headlines": _headlines(view),
        "remarks": text.remarks(view),
        "troubled": troubled[:MOST_NAMED],
        "more_troubled": len(troubled[MOST_NAMED:]),
        "tone_of": tone_of,
        "colour_of": figures.colour_of,
        "text": text,
        "readable_bytes": readable_bytes,
    }
    return {part: fill("page.live_parts.html", part=part, **contents) for part in ("summary", "sites")}


class Drawings:
    """The parts with figures. They are drawn when a browser asks, and only if there is something new."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # matplotlib's settings are those of the whole process
        self._parts: dict[str, str] = {}
        self._shown: object = None
        self._due = 0.0

    def of(self, view: RunView) -> dict[str, str]:
        shown = (view.exchanges, view.exchanges_read, len(view.sites))
        with self._lock:
            if shown != self._shown and time.monotonic() >= self._due:
                import_module("matplotlib.figure")  # which takes longer than drawing, but only once
                began = time.thread_time()
                self._parts, self._shown = _draw(view), shown
                self._due = time.monotonic() + max(SECONDS_BETWEEN_DRAWINGS, (time.thread_time() - began) / DRAWING_SHARE)
            return self._parts


def _draw(view: RunView) -> dict[str, str]:
    legend = [(figures.PART_WORDS[part], colour) for part, colour in figures.PART_COLOURS.items()]
    return {
        "curves": fill("page.live_parts.html", part="curves", figures=figures.curve_figures(view)),
        "parts": fill("page.live_parts.html", part="parts", figures=figures.parts_figure(view), legend=legend),
    }


def _headlines(view: RunView) -> list[Headline]:
    if not view.sites:
        return []
    total = f"of {view.steps:,}" if view.steps else ""
    discarded = f"{view.discarded_steps:,} discarded" if view.discarded_steps else ""
    taking_part = sum(site.state in ("training", "late", "left_out") for site in view.sites)
    sites = Headline("Sites", f"{taking_part} of {len(view.sites)}", "take part")
    sent, received = view.sent_bytes_per_exchange or 0, view.received_bytes_per_exchange or 0
    left = "–" if view.seconds_left is None else readable_seconds(view.seconds_left)
    validated = "no site has sent one" if view.validation_step is None else text.validated_text(view)
    return [
        Headline("Step", f"{view.step:,}", ", ".join(filter(None, [total, discarded]))),
        Headline("Time left", left, "" if view.seconds_left is None else "at the recent pace"),
        Headline("Training loss", _loss(view.loss), f"after {view.exchanges:,} exchanges"),
        Headline("Validation loss", _loss(view.validation_loss), validated),
        Headline("Sites", str(len(view.sites)), "in the whole run")
        if view.is_over or view.state in ("hub_full", "unreachable")
        else sites,
        Headline("Payload per exchange", readable_bytes(sent), f"sent; {readable_bytes(received)} received"),
    ]


def _loss(value: float | None) -> str:
    return "–" if value is None else f"{value:.4f}"
