"""Which deltas the guards leave out, round after round, by their lengths alone."""

import math

import pytest
from hypothesis import given, strategies as st

from disttrain.core.norms import scale_of
from disttrain.hub.protocol import guards, rules
from disttrain.hub.protocol.messages import Contribution, Progress, Record, Validation
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.run_state import new_spec

SCALE = 10.0


def refused_in(rounds, scale=SCALE, members=None):
    """Returns each round's refused workers. A round lists its workers' lengths, each alone or with its steps."""
    spec = new_spec(members or len(rounds[0]))
    record, found = rules.first_record(spec), []
    for lengths in rounds:
        pairs = [each if isinstance(each, tuple) else (each, 8) for each in lengths]
        parts = [Contribution(worker=n, step=8, size=0, progress=Progress(span=steps)) for n, (_, steps) in enumerate(pairs)]
        verdict = guards.judge(guards.Guard(0, scale, lambda length: length), record, parts, dict(enumerate(n for n, _ in pairs)))
        record = Record.decode(rules.next_record(spec, record, Notices(), parts, 0, 0, *verdict).encode())
        found.append([each.worker for each in record.refused])
        assert sorted([*found[-1], *record.contributors]) == sorted(record.members) == list(range(len(lengths)))
        assert record.step == 8
    return found


@pytest.mark.parametrize("bad", [math.nan, math.inf, 1e30, 101.0])
@pytest.mark.parametrize("healthy", [0, 1, 7])
def test_without_a_history_the_absolute_bound_decides_even_against_the_first_site(bad, healthy):
    assert refused_in([[bad, *[0.1] * healthy]]) == [[0]]


def test_of_two_sites_the_one_that_leaves_the_history_is_left_out_and_changes_nothing_of_it():
    assert refused_in([[0.01, 0.01], [1, 0.01], [1, 0.01], [0.01, 1], [0.01, 0.01]]) == [[], [0], [0], [1], []]


def test_a_site_whose_deltas_are_tiny_has_no_sound_one_left_out():
    assert refused_in([[0.5], [0.5, 1e-6], [5, 1e-6], [5, 0.0]], members=1) == [[]] * 4
    assert refused_in([[0.5, 1e-6]] * 3) == [[]] * 3


def test_a_rate_that_is_too_large_does_not_grow_into_the_history_during_a_warm_up():
    warm_up = [[1000 * step * 1e-3, step * 1e-3] for step in range(1, 9)]
    assert refused_in(warm_up) == [[]] * 4 + [[0]] * 4  # from 0.4 times the weights on
    assert refused_in([[*lengths, lengths[1]] for lengths in warm_up]) == [[0]] * 8  # two others outvote it at once


def test_a_schedule_that_lengthens_all_deltas_at_once_trips_nothing():
    for sites in (1, 2, 5):
        assert refused_in([[length] * sites for length in (0.0, 1e-5, 1e-2, 1e-6, 1.0)]) == [[]] * 5


def test_a_delta_of_more_steps_may_be_longer():
    assert refused_in([[0.01, 0.01], [(0.5, 400), 0.01], [(0.5, 8), (0.5, 400)]])[:2] == [[], []]
    assert refused_in([[0.01, 0.01], [(0.5, 8), 0.01]]) == [[], [0]]


def test_a_newcomer_may_learn_as_fast_as_the_others_once_did():
    converging = [[0.5**round] for round in range(40)]
    assert refused_in([*converging, [1e-12, 1.0]], members=1)[-1] == []
    assert refused_in([*converging, [1e-12, 3.0]], members=1)[-1] == [1]


def test_a_delta_that_is_longer_than_the_weights_gets_less_leeway():
    assert refused_in([[0.1, 0.1], [1.5, 0.1]]) == [[], []]
    assert refused_in([[1.0, 1.0], [15.0, 1.0]]) == [[], [0]]


def test_the_last_exchanges_have_no_steps_and_are_judged_too():
    assert refused_in([[0.01, 0.01], [(0.01, 0), (1, 0)]]) == [[], [1]]


def test_weights_of_zeros_have_a_usual_scale():
    lora_b = scale_of(0.0, 10_000)
    assert refused_in([[8 * 1e-3 * 100]], lora_b) == [[]]  # 8 steps of Adam in one direction
    assert refused_in([[8 * 1.0 * 100]], lora_b) == [[0]]


def test_without_limits_only_what_is_not_finite_is_left_out():
    assert refused_in([[0.01, 0.01], [1e9, 0.01], [math.nan, 0.01]], math.inf) == [[], [], [0]]


@given(st.lists(st.lists(st.floats(0.01, 0.1), min_size=3, max_size=3), min_size=1, max_size=8), st.integers(0, 2))
def test_sound_deltas_always_count_and_one_that_is_a_thousand_times_as_long_never(rounds, bad):
    assert refused_in(rounds) == [[]] * len(rounds)
    spoilt = [[1000 * length if site == bad else length for site, length in enumerate(lengths)] for lengths in rounds]
    assert refused_in(spoilt) == [[bad]] * len(rounds)


@pytest.mark.parametrize(
    ("votes", "ends"),
    [([(10, True), (90, False)], False), ([(50, True), (50, False)], False), ([(90, True), (10, False)], True), ([], False)],
)
def test_a_run_ends_early_once_more_than_half_of_the_held_out_samples_say_so(votes, ends):
    figures = [None, *(Validation(step=8, samples=samples, is_enough=is_enough) for samples, is_enough in votes)]
    parts = [Contribution(worker=n, step=8, size=0, progress=Progress(lag=2, validation=each)) for n, each in enumerate(figures)]
    spec = new_spec(len(parts))
    record = rules.next_record(spec, rules.first_record(spec), Notices(), parts, 0, 0)
    assert (record.stop_at, record.finished) == ((10, True) if ends else (None, False))


@pytest.mark.parametrize(
    ("held_out", "large_site"), [({0: 90}, None), ({0: 90}, 0), ({}, 0)], ids=["absent", "restarted", "slow"]
)
def test_a_small_site_does_not_end_the_run_while_a_large_one_has_no_figure(held_out, large_site):
    figures = {1: Validation(step=8, samples=10, is_enough=True)}
    figures |= {} if large_site is None else {0: Validation(step=0, samples=0)}
    parts = [Contribution(worker=n, step=8, size=0, progress=Progress(validation=each)) for n, each in figures.items()]
    record = rules.next_record(new_spec(2), Record(number=1, members=(0, 1), held_out=held_out), Notices(), parts, 1, 0)
    assert (record.stop_at, record.held_out) == (None, held_out | {1: 10})
