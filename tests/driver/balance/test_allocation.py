"""Shares cut a step's samples anew, and never change which they are."""

from itertools import product

import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.core.errors import UserError
from disttrain.driver.balance.allocation import Allocation, Row, divide, gradient_weights
from disttrain.driver.balance.settings import BatchRules
from disttrain.tasks.data import EpochOrder, order
from disttrain.worlds import StackedWorld

COSTS = st.lists(st.integers(1, 50), min_size=1, max_size=3)


@given(COSTS, st.integers(1, 4), st.integers(1, 3))
def test_no_other_division_ends_earlier(costs, slot, unit):
    total = slot * unit * len(costs)
    shares = divide(total, costs, unit, unit)
    others = (each for each in product(range(unit, total + 1, unit), repeat=len(costs)) if sum(each) == total)
    ends = {each: max(share * cost for share, cost in zip(each, costs, strict=True)) for each in others}
    assert ends[tuple(shares)] == min(ends.values())


def test_shares_follow_speed_within_their_limits():
    assert divide(32, [1, 3]) == [24, 8]
    assert divide(28, [4, 2, 1]) == [4, 8, 16]
    assert divide(32, [1, 1000], least=2) == [30, 2]
    assert divide(32, [1, 3], most=[20, 0]) == [20, 12]
    assert sum(divide(32, [1, 3], most=[10, 10])) == 32


@given(st.data(), st.integers(1, 4), st.integers(1, 5))
def test_each_sample_comes_once_in_an_epoch_while_shares_change_and_workers_skip(data, workers, slot):
    batch, steps, table = workers * slot, 6, Allocation(slot)
    epochs, seen = EpochOrder(batch * steps, seed=0), []
    for step in range(1, steps + 1):
        costs = data.draw(st.lists(st.integers(1, 20), min_size=workers, max_size=workers))
        table.change_shares(step, dict(enumerate(divide(batch, costs))))
        divided = table.usual(step).samples
        idle = data.draw(st.frozensets(st.integers(1, workers - 1))) if len(divided) > 1 else frozenset()
        row = Row(slot, divided, idle).without_gaps()
        slots = epochs.line((step - 1) * batch, step * batch).view(workers, slot)
        own = [row.indices(worker, slots.__getitem__) for worker in range(workers)]
        assert [len(each) for each in own] == [row.of(worker) for worker in range(workers)]
        assert torch.equal(torch.cat(own), slots.flatten())
        seen += torch.cat(own).tolist()
    assert sorted(seen) == list(range(batch * steps))


def test_a_worker_outside_the_row_keeps_its_own_slot():
    row, slots = Allocation(2, [(1, (3, 0, 1))]).usual(1), torch.arange(8).view(4, 2)
    assert [row.indices(worker, slots.__getitem__).tolist() for worker in range(4)] == [[0, 1, 4], [2, 3], [5], [6, 7]]


def test_only_real_changes_are_recorded():
    table = Allocation(4)
    for step, samples in ((2, {0: 4, 1: 4}), (3, {0: 6, 1: 2}), (5, {0: 6, 1: 2}), (7, {}), (9, {0: 4, 1: 4})):
        table.change_shares(step, samples)
    assert table.shares == [(3, (6, 2)), (7, ())]
    assert [table.usual(step).of(0) for step in (2, 3, 6, 7)] == [4, 6, 6, 4]
    table.follow_shares([(1, (1, 7)), (8, (2, 6))], 5)
    assert table.shares == [(3, (6, 2)), (5, (1, 7)), (8, (2, 6))]
    assert BatchRules((2.0, 2.0), 4).given_shares(StackedWorld(2)) == []


def test_a_record_of_another_batch_is_refused():
    with pytest.raises(UserError, match="must add up to 8 samples"):
        BatchRules(((3, (24, 8)),), slot=4).given_shares(StackedWorld(2))


def test_gradients_count_by_their_part_of_their_groups_batch():
    assert gradient_weights([3, 1, 10, 10, 0, 0], 2) == [1.5, 0.5, 1, 1, 1, 1]


def test_reading_two_far_epochs_in_turn_shuffles_each_once(monkeypatch):
    shuffled = []
    monkeypatch.setattr(order, "permutation", lambda size, seed, epoch: shuffled.append(epoch) or torch.arange(size))
    epochs = EpochOrder(100, 0)
    for start in range(20):
        epochs.line(start, start + 1)
        epochs.line(700 + start, 701 + start)
    assert shuffled == [0, 7]
