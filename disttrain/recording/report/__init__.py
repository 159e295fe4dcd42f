"""Builds the report: one self-contained HTML page about one run, or several side by side."""

from disttrain.recording.report.page import draw_pictures, render, report_on
from disttrain.recording.report.reading import read_run, read_runs

__all__ = ["draw_pictures", "read_run", "read_runs", "render", "report_on"]
