"""The verdict on the workers' speeds: noise changes nothing, and a lasting change is found soon."""

import json
import random

import pytest
from hypothesis import given, settings, strategies as st

from disttrain.driver.balance.speeds import SpeedEvidence
from disttrain.worlds.timer import Effort


def window(*step_seconds, queued=0.0, samples=(16, 16, 16)):
    """Efforts of 8 steps. ``queued`` is the share of the last worker's time in which it had no processor."""
    busy = [round(8e6 * each) for each in step_seconds]
    shares = [0.0] * (len(busy) - 1) + [queued]
    return {worker: Effort(own, round(own * shares[worker]), 8, 8 * samples[worker]) for worker, own in enumerate(busy)}


def windows_until_a_verdict(evidence, efforts, most=400):
    return next((number for number in range(1, most) if evidence.receive_efforts(efforts)), None)


@pytest.mark.parametrize(("slower", "windows"), [(10, 2), (3, 2), (2, 3), (1.3, 30), (1.15, None)])
def test_the_larger_a_difference_the_sooner_it_counts(slower, windows):
    evidence = SpeedEvidence()
    assert windows_until_a_verdict(evidence, window(0.1, 0.1 * slower)) == windows
    if windows:
        assert evidence.speeds[1].cost / evidence.speeds[0].cost == pytest.approx(slower)


@settings(max_examples=10, deadline=None)
@given(st.integers(0, 2**32), st.sampled_from([0.002, 0.05, 1.0]))
def test_noise_and_pauses_leave_equal_workers_equal(seed, seconds):
    draw, evidence = random.Random(seed), SpeedEvidence()
    for number in range(300):
        times = [seconds * draw.uniform(0.85, 1.15) for _ in range(3)]
        times[draw.randrange(3)] += 30 * (number % 7 == 0)
        assert not evidence.receive_efforts(window(*times))


def test_one_pause_and_one_odd_window_are_no_evidence():
    evidence = SpeedEvidence()
    assert not any(evidence.receive_efforts(window(0.01, seconds)) for seconds in (10, 0.03, 0.01))


def test_waiting_for_a_processor_counts_only_after_minutes():
    assert windows_until_a_verdict(SpeedEvidence(), window(0.1, 0.2, queued=0.5)) == 76


def test_workers_whose_batches_fit_their_speeds_are_equal():
    assert windows_until_a_verdict(SpeedEvidence(), window(0.1, 0.1, samples=(24, 8))) is None


def test_new_shares_are_no_new_evidence_and_a_recovery_is():
    evidence = SpeedEvidence()
    windows_until_a_verdict(evidence, window(0.1, 0.3))
    assert windows_until_a_verdict(evidence, window(0.15, 0.15, samples=(24, 8))) is None
    assert windows_until_a_verdict(evidence, window(0.15, 0.05, samples=(24, 8))) == 2
    assert evidence.speeds is None


def test_the_verdict_follows_who_is_there():
    evidence = SpeedEvidence()
    efforts = window(0.1, 0.3, 0.2)
    windows_until_a_verdict(evidence, efforts)
    assert evidence.receive_efforts({1: efforts[1], 2: efforts[2], 3: Effort()})
    assert evidence.speeds.keys() == {1, 2, 3}
    assert evidence.speeds[3] == evidence.speeds[2], "a newcomer counts as the fastest"


@pytest.mark.parametrize(
    ("first", "newcomer", "queued", "ratio"),
    [(1, 4, 0, 4), (2.5, 1, 0, None), (1, 1.3, 0, None), (0.05, 0.2, 0, None), (1, 2, 0.5, None)],
    ids=["slower", "faster", "alike", "short steps", "busy machine"],
)
def test_a_slow_newcomer_with_long_steps_is_judged_at_first_sight(first, newcomer, queued, ratio):
    evidence, efforts = SpeedEvidence(), window(first, newcomer, queued=queued)
    assert not evidence.receive_efforts({0: efforts[0]})
    assert evidence.receive_efforts({0: Effort(), 1: efforts[1]}) == bool(ratio)
    assert (evidence.speeds and evidence.speeds[1].cost / evidence.speeds[0].cost) == ratio


def test_among_uneven_workers_any_newcomer_is_judged_at_first_sight():
    evidence = SpeedEvidence()
    windows_until_a_verdict(evidence, window(0.1, 0.3))
    assert evidence.receive_efforts({0: Effort(), 1: Effort(), 2: window(0.1, 0.3, 0.12)[2]})
    assert [each.cost / evidence.speeds[0].cost for each in evidence.speeds.values()] == [1, 3, 1.2]


def test_workers_that_begin_together_are_not_judged_at_first_sight():
    assert windows_until_a_verdict(SpeedEvidence(), window(1, 4)) == 2


@settings(max_examples=20, deadline=None)
@given(st.lists(st.sampled_from([0.1, 0.12, 0.2, 0.5]), min_size=2, max_size=20))
def test_a_restored_state_reaches_the_same_verdicts(seconds):
    whole, restored = SpeedEvidence(), SpeedEvidence()
    for each in seconds:
        state = json.loads(json.dumps(restored.state()))
        restored = SpeedEvidence()
        restored.restore(state)
        assert (whole.receive_efforts(window(0.1, each)), whole.speeds) == (
            restored.receive_efforts(window(0.1, each)),
            restored.speeds,
        )
