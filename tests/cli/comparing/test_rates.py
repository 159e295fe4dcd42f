"""The search finds the best rate of its grid, and always ends."""

import math

from hypothesis import given, strategies as st

from disttrain.cli.comparing.rates import FIRST_FACTORS, MOST_FACTOR, factors_to_try

REACH = round(math.log2(MOST_FACTOR))


@given(st.integers(-REACH, REACH), st.integers(0, 3))
def test_the_best_rate_is_found_with_one_trial_beyond_it(best, stable):
    """Training diverges some doublings above the best rate, so that the first three trials may all fail."""

    def loss(factor):
        return math.inf if math.log2(factor) > best + stable else abs(math.log2(factor) - best)

    tried = factors_to_try(loss)
    assert min(tried, key=loss) == 2.0**best
    assert len(tried) <= 3 + abs(best)


@given(st.lists(st.floats(0, math.inf), min_size=2 * REACH + 1, max_size=2 * REACH + 1))
def test_any_losses_end_the_search_within_its_limits(losses):
    tried = factors_to_try(lambda factor: losses[round(math.log2(factor)) + REACH])
    assert len(set(tried)) == len(tried)
    assert 1 / MOST_FACTOR <= min(tried) < max(tried) <= MOST_FACTOR


def test_the_search_goes_on_only_when_all_of_its_losses_are_known():
    assert factors_to_try({1.0: 2.0, 2.0: 1.0}.get) == list(FIRST_FACTORS)
    assert factors_to_try({1.0: 2.0, 2.0: 1.0, 0.5: 3.0}.get) == [*FIRST_FACTORS, 4.0]
