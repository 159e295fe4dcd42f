"""Builds the report: one self-contained HTML page about one run, or several side by side.

Begin with ``page.py``, which makes the tables and fills the Jinja template ``page.html``. ``reading.py`` and ``rounds.py`` read
the run folders, and ``figures.py`` and ``contributors.py`` draw the plots.

``comparison.py`` has the page of ``disttrain compare``, and the templates ``page.live*`` belong to ``disttrain status --web``.
All templates read Python attributes by name.
"""

from disttrain.recording.report.page import draw_pictures, render, report_on
from disttrain.recording.report.reading import read_run, read_runs

__all__ = ["draw_pictures", "read_run", "read_runs", "render", "report_on"]
