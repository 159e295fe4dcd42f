"""A wait counts as coding while one of the worker's own jobs runs and no message is under way."""

from contextlib import ExitStack

import pytest

from disttrain.worlds import traffic as compression_time
from disttrain.worlds.traffic import CompressionTime
from disttrain.worlds.world import CPU


@pytest.fixture
def happen(monkeypatch):
    """Returns a function that lets an activity last from one time to another, or for ever."""
    with ExitStack() as open_ones:

        def happen(activity, start, end=None):
            monkeypatch.setattr(compression_time, "moment_on", lambda _: float(start))
            if end is None:
                open_ones.enter_context(activity(CPU))
                return
            with activity(CPU):
                monkeypatch.setattr(compression_time, "moment_on", lambda _: float(end))

        yield happen


def test_only_the_part_of_a_job_without_a_message_counts(happen):
    coding = CompressionTime()
    happen(coding.job, 0, 10)
    happen(coding.message, 3, 7)
    assert coding.within(1.0, 4.0) == 2
    assert coding.within(5.0, 20.0) == 3
    assert coding.within(25.0, 5.0) == 0


def test_jobs_of_two_lanes_count_once_and_any_lanes_message_hides_them(happen):
    coding = CompressionTime()
    happen(coding.job, 0, 6)
    happen(coding.job, 2, 8)
    happen(coding.message, 5, 7)
    assert coding.within(0.0, 10.0) == 6


def test_a_job_that_still_runs_counts_until_the_wait_ends(happen):
    coding = CompressionTime()
    happen(coding.job, 1)
    happen(coding.message, 4)
    assert coding.within(0.0, 10.0) == 3
