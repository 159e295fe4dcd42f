"""Which steps a slower worker makes, and what that does to the time of a run."""

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.core.parameters import lay_out
from disttrain.driver.balance.allocation import Allocation, trains_at
from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.balance.settings import given_pace
from disttrain.driver.balance.speeds import FULL, counts_for
from disttrain.driver.step_counts import StepCounts
from disttrain.strategies import strategies
from disttrain.worlds import StackedWorld
from disttrain.worlds.timer import Effort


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
    table = Allocation(pace=given_pace({"40": [1, 1], "9": [3, 1]}))
    assert [table.has_skips(step) for step in (8, 9, 39, 40)] == [False, True, True, False]
    assert (table.rate(1, 9), table.rate(2, 9)) == (1 / 3, 1)
    assert [table.trained_ratio(step) for step in (8, 11, 62)] == pytest.approx([1, 10 / 11, 5 / 6])


@pytest.mark.parametrize("setting", ["fast", False, None, 3, [], [3, 0], [1.5, 1], {"first": [1, 1]}, {1: 2}])
def test_other_settings_are_refused(setting):
    with pytest.raises(ValueError, match='pace must be "auto", "skip", "equal"'):
        given_pace(setting)


def balanced(pace="skip", **settings):
    """The first of two workers, which is told what both have measured."""
    strategy = strategies["thin_link"](**settings).build()
    layout = lay_out([("weight", torch.zeros(64))])
    strategy.begin(torch.zeros(2, layout.d), layout, StackedWorld(2))
    balancer, words = Balancer(strategy, StepCounts()), []
    balancer.begin(pace, say=words.append)
    return balancer, strategy, words


def receive_efforts(balancer, *step_seconds, steps=(8, 8), may_skip=1):
    balancer.receive_efforts({worker: Effort(round(1e6 * steps[worker] * each), 0, steps[worker], steps[worker], may_skip)
               for worker, each in enumerate(step_seconds)})  # fmt: skip


def test_a_slower_worker_counts_by_its_steps_and_is_told_why():
    balancer, strategy, words = balanced()
    receive_efforts(balancer, 0.4, 0.1)
    assert (strategy.work, words) == (None, [])
    receive_efforts(balancer, 0.4, 0.1)
    assert balancer.table.pace == [(1, (240, FULL))]
    assert strategy.work.tolist() == [0.24, 1]
    assert "this worker (0) takes 0.4 s for a step, 4.0 times as long" in words[0]
    for _ in range(2):
        receive_efforts(balancer, 0.4, 0.4, steps=(2, 8))
    assert (strategy.work, balancer.table.has_skips(1)) == (None, False)
    assert "keeps up again" in words[-1]


@pytest.mark.parametrize("seconds", [0.4, 2.4])
def test_a_worker_that_skips_steps_is_told_what_becomes_of_its_own_data(seconds):
    balancer, _, words = balanced()
    for _ in range(2):
        receive_efforts(balancer, seconds, 0.1)
    assert words[0].endswith("Data that only it has count for less. With pace=equal, all make every step")


def test_by_default_no_step_is_skipped_whose_batches_would_be_lost():
    balancer, strategy, words = balanced(pace="auto")
    for _ in range(4):
        receive_efforts(balancer, 0.4, 0.1)
    assert (balancer.table.pace, strategy.work, len(words)) == ([], None, 1)
    assert 'set attach(pace="skip")' in words[0]


@pytest.mark.parametrize(("pace", "skips"), [("auto", False), ("skip", True)])
def test_a_run_that_has_skipped_steps_goes_on_with_that_only_if_it_is_asked_to(pace, skips):
    earlier, resumed = balanced()[0], balanced(pace)[0]
    for _ in range(2):
        receive_efforts(earlier, 0.4, 0.1)
    resumed.restore(earlier.state() | {"step": 16})
    assert [resumed.table.has_skips(step) for step in (16, 17)] == [True, skips]


def test_with_own_data_a_slower_worker_makes_every_step_and_counts_by_its_samples():
    balancer, strategy, words = balanced()
    balancer.keep_own_batches()
    balancer.count_by_data({0: 400, 1: 100}, 400, 4)
    for _ in range(4):
        receive_efforts(balancer, 2.4, 0.1)
    assert (balancer.table.pace, strategy.work.tolist(), len(words)) == ([], [400, 100], 1)
    assert "no other worker has its data" in words[0]


def test_nobody_skips_steps_if_one_loop_cannot():
    balancer, strategy, words = balanced()
    for _ in range(4):
        receive_efforts(balancer, 0.4, 0.1, may_skip=0)
    assert (balancer.table.pace, strategy.work, len(words)) == ([], None, 1)
    assert "the loop does not ask" in words[0]


def test_a_lead_within_the_delay_is_no_waiting_for_a_slower_worker():
    balancer, strategy, _ = balanced(period=8, delay=2)
    strategy.world.traffic.exposed_seconds = 100.0
    for own_steps in (3, 2) * 5:
        receive_efforts(balancer, 0.1, 0.32, steps=(8, own_steps))
    assert balancer.summary_entries()["waiting_for_slower_seconds"] == 0
    receive_efforts(balancer, 0.1, 0.2)
    assert balancer.summary_entries()["waiting_for_slower_seconds"] == pytest.approx(0.8 - 0.2)
