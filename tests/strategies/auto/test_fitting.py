"""Rounds that fit a link keep workers from waiting, are no longer than that needs, and do not follow noise."""

import pytest
from hypothesis import given, strategies as st

from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies.auto.compressing import Senders
from disttrain.strategies.auto.decision import (
    SHORTEST_ROUND,
    CostSaving,
    RoundSettings,
    Timing,
    adapted,
    are_even,
    shortest_rounds,
    way_to_begin,
    way_to_go_on,
)
from disttrain.strategies.auto.gradients import Gradients
from disttrain.strategies.auto.speedup import PERIODS, share_of_gain, speedup_of_rounds
from disttrain.strategies.auto.step_time import StepModel, StepTime, best_way
from disttrain.strategies.auto.timeline import ComputeEvent, Link, SendEvent, WaitEvent, replay
from disttrain.strategies.local_updates.timetable import Timetable

STEP = 100_000
TINY = StepModel(Layout((ParameterSlice("weight", (75, 64), 0),), 75 * 64), 4, Senders(8))
timings = st.builds(
    lambda sending, latency, fragments: Timing(STEP, sending + latency, latency, fragments=fragments),
    st.integers(1, 25 * STEP),
    st.integers(0, 2 * STEP),
    st.integers(1, 8),
)


def waiting(pace, timing):
    """The time for which a worker waits in three rounds, by the strategy's own timetable. A byte takes a microsecond."""
    table = Timetable(*pace, [0] * timing.fragments)
    table.change(0, *pace, anew=True)
    events, in_flight = [], set()
    for step in range(1, 3 * pace.period + 1):
        events.append(ComputeEvent(1))
        for number, (age, lands) in enumerate(zip(table.ages(step), table.landings(step), strict=True)):
            if lands or (age == 0 and number in in_flight):
                events.append(WaitEvent(number))
                in_flight.discard(number)
            if age == 0:
                events.append(SendEvent(number, timing.exchange + timing.latency * (number == 0)))  # with the report
                in_flight.add(number)
    return replay(events, timing.step, Link(8)) - 3 * pace.period * timing.step


@given(timings)
def test_nobody_waits_with_fitting_rounds_and_the_link_is_busy_most_of_the_time(timing):
    pace = shortest_rounds(timing)
    assert 1 <= pace.delay <= pace.period
    assert waiting(pace, timing) == 0
    assert pace.period == SHORTEST_ROUND or timing.round + timing.latency > 0.75 * pace.period * timing.step


@given(timings, st.integers(85, 107))
def test_noise_changes_no_rounds(timing, percent):
    noisy = timing._replace(exchange=timing.exchange * percent // 100)
    assert adapted(shortest_rounds(timing), noisy, noisy) == shortest_rounds(timing)


def test_rounds_follow_a_link_that_is_twice_as_slow_or_as_fast():
    timing = Timing(STEP, 4 * STEP)
    assert shortest_rounds(timing) == RoundSettings(33, 6)
    slow, fast = timing._replace(exchange=8 * STEP), timing._replace(exchange=2 * STEP)
    assert adapted(RoundSettings(33, 6), slow, worst=slow) == RoundSettings(66, 10)
    assert adapted(RoundSettings(33, 6), fast, worst=fast) == RoundSettings(17, 4)
    assert adapted(RoundSettings(33, 6), fast, worst=timing) == RoundSettings(33, 6), "it has not been fast for long"


def test_in_a_bucket_rounds_grow_towards_an_exchange_in_two_seconds_but_stay_short_enough_to_learn():
    def rounds(step, steps, exchange=STEP):
        return shortest_rounds(Timing(step, exchange, cost_saving=CostSaving.for_a_bucket(steps)))

    assert [rounds(tenths * STEP, 10_000).period for tenths in (1, 5, 10, 30)] == [32, 32, 19, SHORTEST_ROUND]
    assert [rounds(5 * STEP, steps).period for steps in (50, 200, 500, None)] == [SHORTEST_ROUND, 10, 16, 32]
    assert rounds(5 * STEP, None).delay == shortest_rounds(Timing(5 * STEP, STEP)).delay
    assert rounds(STEP, None, exchange=8 * STEP) == shortest_rounds(Timing(STEP, 8 * STEP)), (
        "a thin link needs longer ones anyway"
    )


@given(st.integers(STEP, 30 * STEP), st.integers(88, 114))
def test_noise_in_the_steps_changes_no_thrifty_period(step, percent):
    timing = Timing(step, 1, cost_saving=CostSaving.for_a_bucket(None))
    noisy = timing._replace(step=step * percent // 100)
    assert adapted(shortest_rounds(timing), noisy, noisy) == shortest_rounds(timing)


def test_through_a_hub_the_latency_lengthens_the_delay_more_than_the_rounds():
    direct = Timing(STEP, 6 * STEP, 2 * STEP)
    through_a_hub = shortest_rounds(direct._replace(overlaps=True))
    assert through_a_hub.period < 0.8 * shortest_rounds(direct).period
    assert through_a_hub.delay >= 8


def test_gradients_need_a_fast_link_and_workers_of_one_speed_but_are_not_given_up_lightly():
    def suits(waiting, fastest_step, is_averaging=False):
        times = {Gradients.EXACT: StepTime(1.0, 0.0, waiting / 100)}
        way = way_to_go_on(TINY, times, Gradients.EXACT) if is_averaging else way_to_begin(TINY, Link(1e9), times)
        return way is not None and are_even(100, fastest_step, is_averaging)

    assert suits(10, 90)
    assert not suits(20, 90)
    assert not suits(10, 70)
    assert suits(20, 70, is_averaging=True)
    assert not suits(40, 100, is_averaging=True)


@pytest.mark.parametrize(("bytes_per_second", "way"), [(10**10, Gradients.EXACT), (12_000_000, Gradients.CAST), (10**5, None)])
def test_a_tiny_model_waits_for_its_gradients_if_coding_them_would_take_longer(bytes_per_second, way):
    link = Link(8 * bytes_per_second)
    compressing = dict(zip(Gradients, (0.0, 0.0002, 0.004, 0.008, 0.01), strict=True))
    times = {each: TINY.time(each, link, 0.001, seconds) for each, seconds in compressing.items()}
    assert way_to_begin(TINY, link, times) == way


def test_a_tie_goes_to_more_bits_and_noise_changes_no_way():
    exact, four = Gradients.EXACT, Gradients.FOUR_BITS
    for present, expected in {None: [exact, exact, four, four], exact: [exact] * 3 + [four], four: [exact] + [four] * 3}.items():
        assert [best_way({exact: 1.0, four: each}, present) for each in (0.99, 1.01, 1.04, 1.06)] == expected


@given(st.integers(8, 1000), st.sampled_from(["adamw", "muon", "cosmos", "sgd"]), st.integers(100, 10_000))
def test_longer_rounds_and_shorter_runs_are_never_worth_more(period, optimizer, steps):
    assert share_of_gain(period + 1, optimizer) <= share_of_gain(period, optimizer) <= 1
    longer, shorter = (speedup_of_rounds(2, 1, period, period, optimizer, each) for each in (2 * steps, steps))
    assert 0 < shorter.speedup <= longer.speedup <= 2
    assert period <= PERIODS[-1] or not longer.is_measured
