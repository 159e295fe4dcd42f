"""The drills' schedule, and their count of the steps for which a host had time."""

import time

import pytest

from simulations.benchmarks.elastic_diary import STEP_SECONDS, stretch_step
from simulations.shared.faults import FEWEST, HOSTS, KINDS, possible_steps, schedule


def steps_from(start, count):
    return [start + STEP_SECONDS * step for step in range(count)]


def test_the_seed_decides_the_events():
    events = list(schedule(0, 40, 30))
    assert events == list(schedule(0, 40, 30)) != list(schedule(1, 40, 30))
    assert {event.kind for event in events} == set(KINDS)


@pytest.mark.parametrize("seed", range(5))
def test_faults_hit_living_hosts_and_leave_enough_of_them(seed):
    living = set(range(HOSTS))
    for event in schedule(seed, 200, 10):
        assert (event.place in living) == (event.kind != "join")
        if event.kind in ("join", "kill"):
            living ^= {event.place}
        assert len(living) >= FEWEST


def test_an_impossible_schedule_is_refused():
    with pytest.raises(ValueError, match="none of kill can happen"):
        list(schedule(0, 3, 30, ["kill"]))


def test_a_host_that_never_waits_makes_all_possible_steps():
    assert possible_steps(steps_from(100, 40), 105, []) == 40


def test_waiting_is_time_that_a_host_had_also_after_its_last_step():
    assert possible_steps([100, 101, 102], 110, []) == 1 + 10 / STEP_SECONDS


def test_a_step_that_ends_during_a_sleep_does_not_lift_the_share_above_one():
    before, after = steps_from(100, 8), steps_from(130, 8)
    assert possible_steps(before + after, after[-1], [(80, 90), (before[-1], 130)]) == 16


def test_a_wait_is_not_taken_off_the_next_step():
    began = stretch_step()
    time.sleep(0.1)
    assert stretch_step() - began >= STEP_SECONDS + 0.09
