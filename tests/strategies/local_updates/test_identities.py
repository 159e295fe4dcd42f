"""Methods that are one another where they should be: with momentum zero, one worker, one step in a round, or equal Hessians."""

import numpy as np
import pytest
import torch

from disttrain.compression import EF14, Identity, ScaledSign
from disttrain.strategies import (
    CO2Config,
    DiLoCoConfig,
    LocalSGDConfig,
    OverlapLocalSGDConfig,
    SlowMoConfig,
    StreamingDiLoCoConfig,
    ThinLinkConfig,
)
from disttrain.strategies.local_updates.outer_step import OuterStep
from tests.strategies.local_updates.drive import GAMMA, begun, close, layout_of, local_step, quadratic, recorded, run, start
from tests.strategies.local_updates.methods import stepping

N, D, PERIOD = 3, 8, 4
SIZES = {"a.w": 2, "b.w": 3, "c.w": 2, "d.w": 1}
ENDS = [11, 12]  # in mid-round, and with a round
DILOCO = DiLoCoConfig(period=PERIOD, outer_lr=0.7, outer_momentum=0.6)


def results(strategy, gradient, n=N, steps=11, seed=0):
    return run(strategy, gradient, start(seed, D), n, steps, layout=layout_of(SIZES))


def same(one, other, gradient=None, n=N, steps=11):
    """Whether two strategies keep all workers equal, step by step, and end alike."""
    gradient = gradient or quadratic(1, n, D)
    (trace, result), (other_trace, other_result) = results(one, gradient, n, steps), results(other, gradient, n, steps)
    return close(trace, other_trace) and close(result, other_result)


def torch_sgd(gradient, steps, momentum):
    """torch.optim.SGD on the workers' mean gradient: its x after every step, ``[steps, d]``."""
    x = torch.nn.Parameter(torch.from_numpy(start(0, D)).clone())
    optimizer, trace = torch.optim.SGD([x], GAMMA, momentum=momentum), []
    for step in range(1, steps + 1):
        x.grad = torch.from_numpy(np.mean([gradient(worker, step, x.detach().numpy()) for worker in range(N)], axis=0))
        optimizer.step()
        trace.append(x.detach().numpy().copy())
    return np.array(trace)


@pytest.mark.parametrize("beta", [0.0, 0.5, 0.9])
def test_slowmo_after_every_step_is_momentum_sgd(beta):
    gradient = quadratic(0, N, D)
    trace, result = results(SlowMoConfig(period=1, outer_momentum=beta), gradient)
    expected = torch_sgd(gradient, 11, beta)
    assert close(trace, np.repeat(expected[:, None], N, axis=1))
    assert close(result, expected[-1])


def test_local_sgd_after_every_step_is_ddp():
    gradient = quadratic(0, N, D)
    found = results(LocalSGDConfig(period=1), gradient)[0]
    assert close(found, np.repeat(torch_sgd(gradient, 11, 0.0)[:, None], N, axis=1))
    assert close(results(LocalSGDConfig(period=3, warmup_steps=12), gradient)[0], found)


@pytest.mark.parametrize("steps", ENDS)
def test_slowmo_and_diloco_without_momentum_are_local_sgd(steps):
    local_sgd = LocalSGDConfig(period=PERIOD)
    assert same(SlowMoConfig(period=PERIOD, outer_momentum=0.0), local_sgd, steps=steps)
    assert same(DiLoCoConfig(period=PERIOD, outer_lr=1.0, outer_momentum=0.0), local_sgd, steps=steps)
    assert not same(SlowMoConfig(period=PERIOD, outer_momentum=0.1), local_sgd, steps=steps)
    trace, result = results(local_sgd, quadratic(1, N, D), steps=steps)
    assert close(result, trace[-1].mean(0))


def streaming(**settings):
    """DiLoCo, but for these settings."""
    at_once = {"delay": 0, "mix": 0.0, "fragments": 1}
    return StreamingDiLoCoConfig(period=PERIOD, outer_lr=0.7, outer_momentum=0.6, **at_once | settings)


@pytest.mark.parametrize("steps", ENDS)
def test_streaming_diloco_in_one_piece_and_at_once_is_diloco(steps):
    assert same(streaming(), DILOCO, steps=steps)
    for settings in ({"delay": 1}, {"mix": 0.5}, {"fragments": 2}):
        assert not same(streaming(**settings), DILOCO, steps=steps)


@pytest.mark.parametrize("delay", [0, 2])
def test_workers_who_mix_nothing_in_never_hear_of_each_other(delay):
    gradient = quadratic(0, N, D)
    trace, _ = results(streaming(delay=delay, mix=1.0, fragments=3), gradient)
    for worker in range(N):
        x = start(0, D)
        for step in range(11):
            x = x - GAMMA * gradient(worker, step + 1, x)
            assert close(trace[step, worker], x)


@pytest.mark.parametrize("clip", [None, 0.05])
def test_co2_whose_rounds_are_all_waited_for_is_slowmo(clip):
    slowmo = stepping(SlowMoConfig(period=PERIOD), OuterStep(0.9, 0.5, clip=clip))
    for rounds, alike in ((3, True), (2, False)):
        co2 = CO2Config(period=PERIOD, outer_lr=0.9, outer_momentum=0.5, clip=clip, penalty="none", warmup_rounds=rounds)
        assert same(co2, slowmo, steps=12) == alike


ALL = {
    "diloco": DILOCO,
    "streaming": streaming(delay=2, mix=0.5, fragments=3),
    "co2": CO2Config(period=PERIOD, outer_lr=0.9, outer_momentum=0.5),
    "overlap": OverlapLocalSGDConfig(period=PERIOD),
    "thin_link": ThinLinkConfig(period=PERIOD, delay=2, compressor=Identity()),
}


def thin_link(delay, **settings):
    return ThinLinkConfig(period=PERIOD, delay=delay, **{"compressor": Identity()} | settings)


@pytest.mark.parametrize("steps", ENDS)
def test_a_thin_link_without_delay_and_compression_is_local_sgd(steps):
    gradient = quadratic(1, N, D)
    found, expected = (results(config, gradient, steps=steps) for config in (thin_link(0), LocalSGDConfig(period=PERIOD)))
    assert all((one == other).all() for one, other in zip(found, expected, strict=True))
    assert not same(thin_link(1), LocalSGDConfig(period=PERIOD), steps=steps)


@pytest.mark.parametrize("steps", ENDS)
@pytest.mark.parametrize("delay", [1, PERIOD])
def test_over_a_thin_link_the_mean_is_that_without_delay_where_hessians_are_equal(delay, steps):
    gradient = quadratic(0, N, D, equal_hessians=True)
    trace, result = results(thin_link(delay), gradient, steps=steps)
    expected_trace, expected = results(thin_link(0), gradient, steps=steps)
    assert close(trace.mean(1), expected_trace.mean(1))
    assert close(result, expected)
    assert not close(trace, expected_trace)  # the workers themselves are apart
    co2 = CO2Config(period=PERIOD, outer_momentum=0.0, penalty="none")
    assert not close(results(co2, gradient, steps=steps)[0].mean(1), expected_trace.mean(1))


def test_over_a_thin_link_a_single_worker_has_no_delay_at_all():
    assert same(thin_link(PERIOD), thin_link(0), n=1)


@pytest.mark.parametrize("delay", range(1, PERIOD + 1))
def test_over_a_thin_link_nothing_is_lost_or_counted_twice(delay):
    """Where gradients do not depend on the parameters, a delay changes nothing but the time of landing."""
    late, at_once = (begun(thin_link(each), N, start(0, D), layout_of(SIZES)) for each in (delay, 0))
    anchors = []
    for step in range(1, 18):
        for strategy in (late, at_once):
            local_step(strategy, recorded(0, N, 20, D), step)
        anchors.append(at_once.anchor.clone())
        if step > delay:
            assert close(late.anchor.numpy(), anchors[-1 - delay].numpy())
    assert close(late.finish().numpy(), at_once.finish().numpy())


def test_signs_over_a_thin_link_send_all_of_the_way_in_the_end():
    """Without decay, error feedback loses nothing."""
    config = thin_link(3, compressor=ScaledSign(block=4), feedback=EF14())
    gradient = recorded(0, N, 20, D)
    signs, plain = (results(each, gradient, steps=18)[1] for each in (config, thin_link(0)))
    way = np.abs(plain - start(0, D)).max()
    assert np.abs(signs - plain).max() < 0.05 * way


def test_a_worker_that_diverges_in_the_last_round_over_a_thin_link_is_noticed():
    strategy = begun(thin_link(2, compressor=ScaledSign(block=4)), N, start(0, D), layout_of(SIZES))
    for step in range(1, 7):
        local_step(strategy, recorded(0, N, 20, D), step)
    strategy.x[1, 0] = torch.nan
    with pytest.raises(RuntimeError, match="diverged"):
        strategy.finish()


@pytest.mark.parametrize("method", ALL)
@pytest.mark.parametrize("warmup_steps", [1, 4, 6])
def test_after_the_warmup_a_run_is_one_that_begins_there(method, warmup_steps):
    gradient = recorded(0, N, 20, D)
    trace, result = results(ALL[method].model_copy(update={"warmup_steps": warmup_steps}), gradient, steps=20)
    averaged = torch_sgd(gradient, warmup_steps, 0.0)
    assert close(trace[:warmup_steps], np.repeat(averaged[:, None], N, axis=1))
    later = run(
        ALL[method], lambda worker, step, x: gradient(worker, step + warmup_steps, x), averaged[-1], N, 20 - warmup_steps,
        layout=layout_of(SIZES),
    )  # fmt: skip
    assert close(trace[warmup_steps:], later[0])
    assert close(result, later[1])


@pytest.mark.parametrize("method", ALL)
def test_an_anchor_in_float32_holds_what_bf16_parameters_cannot(method):
    """A delta of a few hundredths of a parameter's own spacing, averaged over workers, is in the anchor."""
    strategy = begun(ALL[method], N, np.ones(D), layout_of(SIZES), dtype=torch.bfloat16)
    for step in range(1, 13):
        local_step(strategy, recorded(0, N, 12, D), step, gamma=0.02)
    assert strategy.x.dtype == torch.bfloat16
    assert strategy.anchor.dtype == strategy.momentum.dtype == torch.float32
    assert (strategy.anchor != strategy.anchor.bfloat16()).any()
    assert strategy.evaluation().dtype == strategy.finish().dtype == torch.bfloat16


@pytest.mark.parametrize("method", ["diloco", "co2", "thin_link"])
def test_workers_that_stand_still_do_not_move_the_anchor(method):
    """What bf16 rounds off an anchor is nobody's progress."""
    strategy = begun(ALL[method], N, np.ones(D), layout_of(SIZES), dtype=torch.bfloat16)
    strategy.anchor += 1e-3 * torch.rand(1, D)
    strategy.x.copy_(strategy.anchor)
    before = strategy.anchor.clone()
    for _ in range(12):
        strategy.after_step()
    strategy.finish()
    assert torch.equal(strategy.anchor, before)


@pytest.mark.parametrize("method", ALL)
def test_weights_loaded_before_the_first_step_are_where_the_first_round_begins(method):
    gradient = recorded(0, N, 12, D)
    expected = run(ALL[method], gradient, np.full(D, 5.0), N, 12, layout=layout_of(SIZES))
    strategy = begun(ALL[method], N, np.zeros(D), layout_of(SIZES))
    strategy.x.fill_(5.0)
    for step in range(1, 13):
        local_step(strategy, gradient, step)
        assert close(strategy.x.numpy(), expected[0][step - 1])
    assert close(strategy.finish().numpy()[0], expected[1])


def test_a_delta_that_lands_at_the_end_is_not_followed_by_a_round_of_nothing():
    """Period 4, delay 2: the exchange of step 8 lands at step 10, or at the end of a run of 8 or 9 steps."""
    gradient = recorded(0, N, 12, D)
    ends = [results(streaming(delay=2), gradient, steps=steps)[1] for steps in (8, 9, 10)]
    assert close(ends[0], ends[1])
    assert close(ends[0], ends[2])
    assert not close(ends[0], results(streaming(delay=2), gradient, steps=11)[1])


def test_over_a_thin_link_deltas_of_short_floats_are_not_rounded():
    strategy = begun(thin_link(2), N, start(0, D), layout_of(SIZES), dtype=torch.bfloat16)
    strategy.x.mul_(torch.linspace(-3, 3, D))
    change = strategy.anchor.bfloat16().float() - strategy.x.float()
    strategy.close(strategy.fragments[0])
    assert torch.equal(strategy.sent, change)
    assert not torch.equal(change.bfloat16().float(), change), "else the test could not fail"


@pytest.mark.parametrize("delay", [0, 2, PERIOD])
def test_every_step_is_in_the_anchor_in_the_errors_or_still_with_its_worker(delay):
    """In float32, where a delta waits in bfloat16 for its exchange: what that rounds off must not get lost."""
    config = thin_link(delay, compressor=ScaledSign(block=4), feedback=EF14(), reducer="gather")
    signs, plain = (begun(each, N, start(0, D), layout_of(SIZES), dtype=torch.float32) for each in (config, thin_link(0)))
    for step in range(1, 4 * PERIOD + 1):
        for strategy in (signs, plain):
            local_step(strategy, recorded(0, N, 20, D), step)
    signs.land(signs.fragments[0])
    assert signs.sent.element_size() == (2 if delay else 4)
    torch.testing.assert_close((signs.x - signs.local["error.0"]).mean(0), plain.anchor[0], rtol=0, atol=2e-6)
