"""Which steps a slower worker makes, and what that does to the time of a run."""

import pytest
from hypothesis import given, settings, strategies as st

from disttrain.driver.step_counts import FULL, Plan, counts_for, trains_at


@settings(max_examples=50, deadline=None)
@given(st.integers(1, 40), st.integers(0, 40), st.integers(1, 16), st.integers(0, 50))
def test_counts_are_kept_and_a_worker_computes_while_an_exchange_travels(count, more, gap, first):
    most = count + more
    rounds = [[trains_at(gap * (first + number) + place, count, most, gap) for place in range(gap)] for number in range(most)]
    assert sum(map(sum, rounds)) == count * gap
    assert max(map(sum, rounds)) - min(map(sum, rounds)) <= 1
    assert all(steps[0] for steps in rounds if any(steps))


def steps_in_a_unit_of_time(times, gap, delay, latency):
    """A slow model of a run: an exchange lands ``delay`` steps after it starts, and needs all workers' parts."""
    counts = counts_for({worker: round(1000 * each) for worker, each in enumerate(times)}, gap + delay, 0 if delay else gap)
    now, arrivals, made = [0.0] * len(times), {}, 0
    for step in range(1, 2001):
        for worker, each in enumerate(times):
            trains = trains_at(step - 1, counts[worker], FULL, gap)
            now[worker] += each * trains
            made += trains
        if step % gap == 0:
            arrivals[step + delay] = max(now) + latency
        now = [max(each, arrivals.get(step, 0)) for each in now]
    return made / max(now)


@pytest.mark.parametrize("times", [(1, 3), (1, 2, 4), (1, 1.6), (1, 10)])
@pytest.mark.parametrize(("gap", "delay", "latency"), [(8, 2, 0.5), (4, 4, 1), (32, 0, 0)])
def test_workers_reach_the_sum_of_their_speeds(times, gap, delay, latency):
    helpful = [each for each in times if each <= gap + delay]
    assert steps_in_a_unit_of_time(times, gap, delay, latency) >= 0.95 * sum(1 / each for each in helpful)


@pytest.mark.parametrize("slower", [12, 20, 30])
def test_a_worker_whose_step_outlasts_a_round_costs_the_others_little(slower):
    assert steps_in_a_unit_of_time((1, slower), 8, 2, 0.5) >= 0.97


def test_a_record_is_read_from_json():
    plan = Plan({"40": [1, 1], "9": [3, 1]})
    assert [plan.is_uneven(step) for step in (8, 9, 39, 40)] == [False, True, True, False]
    assert (plan.rate(1, 9), plan.rate(2, 9)) == (1 / 3, 1)
    assert [plan.trained_share(step) for step in (8, 11, 62)] == pytest.approx([1, 10 / 11, 5 / 6])


@pytest.mark.parametrize("setting", ["fast", False, None, 3, [], [3, 0], [1.5, 1], {"first": [1, 1]}, {1: 2}])
def test_other_settings_are_refused(setting):
    with pytest.raises(ValueError, match='pace must be "auto", "equal"'):
        Plan(setting)
