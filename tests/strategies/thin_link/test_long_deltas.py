"""The arithmetic of deltas that hold the steps of many rounds, on rows whose lateness the test decides."""

import pytest
import torch
from torch import nn

from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.elastic_runs.worlds.recorded_world import RecordedWorld
from disttrain.strategies import ThinLinkConfig
from disttrain.strategies.roles import counted_steps
from disttrain.strategies.thin_link.refined_steps import refined
from disttrain.worlds import StackedWorld

LAYOUT = Layout((ParameterSlice("a", (8, 16), 0), ParameterSlice("b", (8, 16), 128)), 256)
EXACT = {"compressor": {"name": "identity"}}


def begun(optimizer=torch.optim.SGD, rows=(0, 1), **settings):
    strategy = ThinLinkConfig(period=4, delay=1, waits=False, **settings).build()
    strategy.context.may_be_late = True
    strategy.begin(torch.zeros(2, LAYOUT.d), LAYOUT, RecordedWorld([0, 1], 2, lambda _: rows))
    strategy.register_optimizer(optimizer([nn.Parameter(torch.zeros(1))]))
    return strategy


def train(strategy, row, steps, change=1.0):
    for _ in range(steps):
        strategy.x[row] += change
        strategy.count_step(row=row)


def tick(strategy, ticks):
    for _ in range(ticks):
        strategy.after_step()


@pytest.mark.parametrize(("steps", "anchor"), [((4, 4), 1.5 * 4), ((6, 2), 1.5 * 5), ((30, 10), 25)])
def test_deltas_weigh_by_their_steps_and_a_long_one_gets_a_plain_step(steps, anchor):
    strategy = begun(outer_lr=1.5, **EXACT)
    for row, own in enumerate(steps):
        train(strategy, row, own)
    tick(strategy, 5)
    assert strategy.anchor.unique().tolist() == strategy.x.unique().tolist() == [anchor]


def test_what_both_have_learned_apart_counts_once():
    rows = [0]
    strategy = begun(rows=rows, **EXACT)
    train(strategy, 1, 40)
    for step in range(1, 41):
        rows += [1] * (step == 40)
        train(strategy, 0, 1)
        tick(strategy, 1)
    tick(strategy, 1)
    assert strategy.anchor.unique().tolist() == strategy.x.unique().tolist() == [40]


def test_what_signs_leave_out_of_a_long_delta_reaches_the_result():
    strategy, change = begun(), torch.randn(LAYOUT.d, generator=torch.Generator().manual_seed(0))
    for row in (0, 1):
        train(strategy, row, 40, change / 40)
    tick(strategy, 5)
    assert (strategy.anchor - change).norm() > 0.5 * change.norm()
    assert (strategy.finish() - change).norm() < 0.25 * change.norm()


@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, torch.optim.SGD])
def test_only_adams_workers_go_on_refining_their_steps_and_the_anchor_stays(optimizer):
    strategy, change = begun(optimizer, fragments=2, refines_steps=True), torch.eye(8, 16) * torch.arange(1.0, 17)
    train(strategy, 0, 18, change.flatten().repeat(2))
    expected = 16 * refined(change) + 2 * change if optimizer is torch.optim.AdamW else 18 * change
    torch.testing.assert_close(strategy.x[0], expected.flatten().repeat(2), rtol=1e-3, atol=0)
    assert not strategy.anchor.any()
    assert not strategy.x[1].any()


def test_the_rest_of_a_long_delta_is_not_refined_again():
    strategy = begun(torch.optim.AdamW, refines_steps=True)
    train(strategy, 0, 40, torch.randn(LAYOUT.d, generator=torch.Generator().manual_seed(0)))
    tick(strategy, 5)
    assert strategy.anchor.any()
    assert torch.equal(strategy.local["refined"], strategy.x)


def test_a_worker_that_saved_at_another_tick_than_the_shared_state_keeps_its_model():
    strategy = begun(**EXACT)
    train(strategy, 0, 4)
    saved = strategy.backlog_state() | {"late": 4}
    train(strategy, 1, 4, 3.0)
    tick(strategy, 4)
    strategy.settle()
    strategy.restore_backlog(saved)
    assert counted_steps(strategy) == 4
    tick(strategy, 1)
    assert (strategy.anchor.unique().item(), strategy.x[0].unique().item()) == (8, 4)


def test_the_setting_is_refused_without_a_delay_and_named_in_a_run_that_is_not_elastic():
    with pytest.raises(ValueError, match="set delay=1"):
        ThinLinkConfig(delay=0, waits=False)
    strategy = ThinLinkConfig(waits=False).build()
    strategy.begin(torch.zeros(2, LAYOUT.d), LAYOUT, StackedWorld(2))
    assert "is for elastic runs" in strategy.warning


def test_the_guards_allow_for_a_long_delta_and_for_the_rest_of_it_that_follows():
    strategy, change, spans, lengths = begun(), torch.randn(LAYOUT.d, generator=torch.Generator().manual_seed(0)), [], []
    train(strategy, 0, 900, change)
    for _ in range(3):
        train(strategy, 0, 4, change)
        tick(strategy, 4)
        spans.append(strategy._headers[0].update.steps)
        lengths.append(float(strategy.sent[0].norm() / change.norm()))
    assert lengths[1] > 400
    assert spans[0] > spans[1] > spans[2]
    assert all(length < 1.1 * span for length, span in zip(lengths, spans, strict=True))
