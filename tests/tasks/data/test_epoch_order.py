"""The order of the data: each sequence once per epoch, shared out exactly, and a pure function of the step."""

from collections import Counter

import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.tasks.data.order import EpochOrder, GlobalOrder, describe_epochs, permutation

sizes = st.integers(1, 40)
seeds = st.integers(0, 2**63 - 1)


def batch(order, step, size):
    return order.line(step * size, (step + 1) * size)


@given(sizes, sizes, seeds)
def test_each_sequence_comes_once_per_epoch(num_sequences, batch_size, seed):
    order = EpochOrder(num_sequences, seed)
    steps = 3 * num_sequences  # so that 3 · batch_size whole epochs have passed
    line = torch.cat([batch(order, step, batch_size) for step in range(steps)])
    for epoch in line.view(-1, num_sequences):
        assert epoch.sort().values.tolist() == list(range(num_sequences))


@given(sizes, sizes, seeds, st.lists(st.integers(0, 200), min_size=1, max_size=20))
def test_a_batch_does_not_depend_on_those_asked_for_before(num_sequences, batch_size, seed, steps):
    used = EpochOrder(num_sequences, seed)
    for step in steps:
        fresh = EpochOrder(num_sequences, seed)
        assert torch.equal(batch(used, step, batch_size), batch(fresh, step, batch_size))


@given(sizes, st.integers(1, 6), st.integers(1, 5), seeds, st.integers(0, 50))
def test_workers_together_see_what_one_alone_sees(num_sequences, workers, each, seed, step):
    alone = batch(EpochOrder(num_sequences, seed), step, workers * each)
    shares = GlobalOrder(EpochOrder(num_sequences, seed).line, workers).batch(step, workers * each, torch.arange(workers))
    assert shares.shape == (workers, each)
    assert torch.equal(shares.flatten(), alone)


def test_a_batch_may_hold_several_epochs():
    samples = batch(EpochOrder(3, seed=0), 0, 8)
    assert Counter(samples.tolist()).most_common()[-1][1] == 2
    assert samples.shape == (8,)
    assert samples.dtype == torch.int64


def test_epochs_and_seeds_have_orders_of_their_own():
    orders = [permutation(50, seed, epoch).tolist() for seed in range(5) for epoch in range(5)]
    assert len({tuple(order) for order in orders}) == 25


def test_the_order_never_changes():
    assert permutation(8, seed=1, epoch=2).tolist() == [4, 3, 6, 7, 1, 2, 5, 0]


def test_a_sequence_is_as_likely_at_any_place():
    places = torch.stack([permutation(6, seed, 0) for seed in range(3000)])
    counts = torch.stack([(places == sequence).sum(dim=0) for sequence in range(6)])
    assert (counts - 500).abs().max() < 120  # six standard deviations


def test_writing_to_a_batch_leaves_later_ones_alone():
    order = EpochOrder(4, seed=0)
    expected = batch(order, 0, 4).clone()
    batch(order, 0, 4).zero_()
    assert torch.equal(batch(order, 0, 4), expected)


def test_a_far_step_costs_no_more_than_the_first():
    assert batch(EpochOrder(7, seed=0), 10**15, 64).shape == (64,)


def test_a_data_set_without_sequences_has_no_order():
    with pytest.raises(ValueError, match="num_sequences=0"):
        EpochOrder(0, seed=0)


@pytest.mark.parametrize(
    ("samples", "amount"), [(380, "42 epochs"), (6400, "2.5 epochs"), (16_000, "1 epoch"), (200_000, "8 % of one epoch")]
)
def test_a_run_says_how_often_it_goes_through_its_data(samples, amount):
    assert describe_epochs(1000, 16, samples) == f"1,000 of 16 samples each: {amount} over the {samples:,} training samples"
