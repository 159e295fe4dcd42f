"""Entries that no worker changes stay bitwise as they are, beside entries that move: whatever compresses, averages or mixes."""

import pytest
import torch
from hypothesis import given, settings, strategies as st
from torch import nn

from disttrain.compression import (
    EF14,
    EF21,
    EF21SGDM,
    QSGD,
    EControl,
    Int8,
    LowBit,
    NoFeedback,
    PowerSGD,
    RandK,
    ScaledSign,
    TopK,
    zeros,
)
from disttrain.core.parameters import FlatParameters, lay_out
from disttrain.driver.attachment import attach
from disttrain.optim import MuonConfig
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import strategies
from disttrain.worlds import StackedWorld
from disttrain.worlds.bounded_mean import bounded_mean
from tests.compression.vectors import SEEDS, gaussian
from tests.parity import STEPS as PARITY_STEPS, build_model, build_optimizer, compare, record

SIGN = ScaledSign(block=16)
WITHOUT_A_LEVEL_ZERO = [
    ScaledSign(),
    LowBit(bits=2),
    LowBit(bits=4),
    TopK(ratio=0.9, values="sign"),
    RandK(ratio=0.5, values="2bit"),
]
COMPRESSORS = [*WITHOUT_A_LEVEL_ZERO, Int8(), PowerSGD(rank=2)]
ROUNDS = {"period": 3}
CASES = [
    *[("thin_link", ROUNDS | {"compressor": each}) for each in COMPRESSORS],
    *[("compressed", {"compressor": each, "reducer": "two_phase"}) for each in WITHOUT_A_LEVEL_ZERO],
    *[("compressed", {"compressor": SIGN, "feedback": each}) for each in (NoFeedback(), EF21(), EF21SGDM(), EControl())],
    ("compressed", {"compressor": PowerSGD(rank=2), "feedback": EF21()}),
    ("compressed", {"compressor": QSGD(), "feedback": NoFeedback()}),
    ("thin_link", ROUNDS | {"reducer": "two_phase", "delay": 0}),
    ("thin_link", ROUNDS | {"isotropic": True, "outer_momentum": 0.5, "outer_lr": 1.3}),
    *[(name, ROUNDS | {"compressor": SIGN}) for name in ("local_sgd", "slowmo", "diloco", "co2", "overlap_local_sgd")],
    ("co2", {"fits_link": False}),
    ("streaming_diloco", ROUNDS | {"fragments": 2, "mix": 0.3}),
    ("choco", {"compressor": SIGN, "consensus_lr": 0.5}),
    ("dpsgd", {"group_size": 2}),
    ("noloco", ROUNDS),
    *[(name, {}) for name in ("dpsgd", "a2cid2", "quasi_global_momentum", "gradient_tracking", "stochastic_gradient_push")],
]
MATRIX, VECTOR = (12, 9), (7,)
LAYOUT = lay_out([("matrix", torch.empty(MATRIX)), ("vector", torch.empty(VECTOR))])


def begun(name, options, n, x):
    strategy = strategies[name](**options).build()
    strategy.begin(x.repeat(n, 1), LAYOUT, StackedWorld(n))
    return strategy


def step(strategy, gradients):
    """A step of plain gradient descent with each worker's ``gradients [n, d]``."""
    if strategy.gradients is not None:
        gradients = torch.cat(strategy.reduce(LAYOUT.params, [param.flat(gradients) for param in LAYOUT.params]), dim=1)
    assert strategy.before_step()
    strategy.x -= 0.1 * gradients
    strategy.after_step()


def frozen_entries(kind, seed):
    generator, frozen = torch.Generator().manual_seed(seed), torch.zeros(LAYOUT.d, dtype=torch.bool)
    matrix, place = LAYOUT.params[0].of(frozen), int(torch.randint(9, (), generator=generator))
    if kind == "scattered":
        return torch.rand(LAYOUT.d, generator=generator) < 0.5
    {"rows": matrix[place::2], "column": matrix[:, place], "one": matrix[place, place]}[kind].fill_(True)
    return frozen


@pytest.mark.parametrize(("name", "options"), CASES, ids=lambda each: each if isinstance(each, str) else "")
@settings(max_examples=3)
@given(kind=st.sampled_from(["scattered", "rows", "column", "one"]), seed=SEEDS)
def test_what_no_worker_changes_stays_and_the_rest_moves(name, options, kind, seed):
    n, frozen = 6 if "group_size" in options else 3, frozen_entries(kind, seed)
    x = gaussian(LAYOUT.d, seed=seed, dtype=torch.float32)
    strategy = begun(name, options, n, x)
    for gradients in gaussian(10, n, LAYOUT.d, seed=seed + 1, dtype=torch.float32):
        step(strategy, gradients * ~frozen)
        assert torch.equal(strategy.x[:, frozen], x[frozen].expand(n, -1))
    result = strategy.finish()[0]
    assert torch.equal(result[frozen], x[frozen])
    assert (result != x)[~frozen].float().mean() > 0.8


@given(st.sampled_from([ScaledSign, LowBit]), st.integers(1, 40), st.integers(1, 90), st.floats(0, 1), SEEDS)
def test_zeros_decode_to_zeros_in_the_same_bytes_and_the_rest_contracts(kind, block, d, share, seed):
    compressor, x = kind(block=block), gaussian(3, d, seed=seed, dtype=torch.float32)
    x *= torch.rand(3, d, generator=torch.Generator().manual_seed(seed)) >= share
    payload = compressor.encode(x)
    decoded = compressor.decode(payload, d)
    assert payload.shape == (3, compressor.payload_bytes(d))
    assert not decoded[x == 0].any()
    assert ((decoded - x).square().sum(1) <= (1 - compressor.bound(d).delta + 1e-5) * x.square().sum(1)).all()
    assert torch.equal(compressor.encode(x[1]), payload[1])


@pytest.mark.parametrize(("compressor", "least"), [(ScaledSign(), 0.4), (LowBit(bits=2), 0.8), (LowBit(bits=4), 0.98)], ids=str)
@pytest.mark.parametrize("moving", [0.02, 0.5, 0.99])
def test_zeros_do_not_dilute_the_entries_that_move(compressor, least, moving):
    x = gaussian(2**15, seed=0, dtype=torch.float32) * (torch.rand(2**15, generator=torch.Generator().manual_seed(0)) < moving)
    error = compressor.decode(compressor.encode(x), len(x)) - x
    assert 1 - error.square().sum() / x.square().sum() > least


@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
def test_what_one_worker_alone_changes_reaches_all(reducer):
    """A rare token: the first row has a gradient on worker 0 only, and the second on none."""
    strategy = begun("thin_link", {"period": 2, "delay": 1, "reducer": reducer, "feedback": EF14()}, 3, torch.zeros(LAYOUT.d))
    gradients = torch.zeros(3, LAYOUT.d)
    gradients[0, :9] = 1
    for _ in range(60):
        step(strategy, gradients)
    result = strategy.finish()[0]
    torch.testing.assert_close(result[:9], torch.full((9,), -60 * 0.1 / 3), rtol=0.03, atol=0)
    assert not result[9:].any()


@pytest.mark.parametrize("kind", ["scattered", "rows"])
@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
@pytest.mark.parametrize(("name", "options"), [("thin_link", ROUNDS), ("local_sgd", ROUNDS), ("compressed", {})])
def test_entries_that_are_frozen_later_come_to_rest(name, options, reducer, kind):
    frozen, gradients = frozen_entries(kind, 0), gaussian(40, 3, LAYOUT.d, seed=1, dtype=torch.float32)
    frozen[LAYOUT.params[1].offset :] = False
    strategy = begun(name, options | {"compressor": ScaledSign(), "reducer": reducer}, 3, torch.ones(LAYOUT.d))
    for number, each in enumerate(gradients):
        step(strategy, each if number < 6 else each * ~frozen)
        if number == 29:
            rested = strategy.evaluation()[0].clone()
    assert torch.equal(strategy.evaluation()[0, frozen], rested[frozen])
    assert (strategy.evaluation()[0] != rested)[~frozen].float().mean() > 0.5
    if name == "thin_link":  # whose last exchanges send what is left over
        assert torch.equal(strategy.finish()[0, frozen], rested[frozen])


@pytest.mark.parametrize("reducer", ["gather", "two_phase"])
def test_frozen_entries_cost_no_bytes(reducer):
    sent = []
    for moving in (torch.ones(LAYOUT.d), ~frozen_entries("scattered", 0)):
        strategy = begun("thin_link", ROUNDS | {"reducer": reducer}, 3, torch.ones(LAYOUT.d))
        for each in gaussian(9, 3, LAYOUT.d, seed=0, dtype=torch.float32):
            step(strategy, each * moving)
        sent.append(strategy.world.traffic.wire_bytes)
    assert sent[0] == sent[1] > 0


def test_the_momentum_pull_leaves_frozen_rows_and_columns_of_muon_alone():
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(6, 10, bias=False), nn.Linear(10, 6, bias=False))
    strategy = strategies["thin_link"](period=2, delay=1).build()
    engine = Engine(Replicas(module, 3), strategy, StackedWorld(3), MuonConfig(weight_decay=0).build)
    before, moving = strategy.x[0].clone(), torch.zeros(strategy.layout.d, dtype=torch.bool)
    for param in strategy.layout.params:
        param.of(moving)[2:, 1:] = True
    for gradients in gaussian(9, 3, strategy.layout.d, seed=0, dtype=torch.float32):
        engine.step(gradients * moving)
    assert "momentum_pull" in strategy.description
    assert torch.equal(strategy.finish()[0] != before, moving)


@given(st.integers(1, 7), st.booleans(), SEEDS)
def test_a_merge_is_the_mean_and_keeps_what_all_agree_on(n, weighted, seed):
    x, weights = gaussian(n, 50, seed=seed, dtype=torch.float32), gaussian(n, 1, seed=seed + 1).abs() + 0.1
    x[:, :25] = x[0, :25].clone()
    mean = bounded_mean(StackedWorld(n), x, weights if weighted else None)[0]
    torch.testing.assert_close(mean, ((x * weights).sum(0) / weights.sum()).float() if weighted else x.mean(0))
    assert torch.equal(mean[:25], x[0, :25])


REAL = [
    ("thin_link", ROUNDS | {"reducer": "two_phase"}),
    ("compressed", {"compressor": ScaledSign()}),
    ("compressed", {"compressor": PowerSGD(rank=2)}),
    ("choco", {"compressor": ScaledSign(), "consensus_lr": 0.5}),
]


def padding_and_rare_tokens(world):
    """Row 0 is the padding, rows from 20 on never occur, and each worker has tokens of its own."""
    results = []
    for name, options in REAL:
        torch.manual_seed(0)
        table = nn.Embedding(24, 5, padding_idx=0)
        before, optimizer = table.weight.detach().clone(), torch.optim.Adam(table.parameters(), lr=0.01)
        attached = attach(table, strategies[name](**options).build(), world)
        attached.register_optimizer(optimizer)
        for _ in range(10):
            (attached.model(torch.tensor([0, *range(1 + world.rank, 20, 3)])) - 5).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        results.append((before, attached.finish().weight.detach()))
    return results


def test_processes_leave_the_padding_and_unseen_tokens_alone(workers):
    everybody = workers(3, padding_and_rare_tokens)
    for (before, after), *others in zip(*everybody, strict=True):
        assert (after != before).any(1).tolist() == [False] + 19 * [True] + 4 * [False]
        assert all(torch.equal(after, theirs) for _, theirs in others)


def pruning_optimizer(module):
    optimizer = build_optimizer(module)

    def mask(*_):
        for parameter in module.parameters():
            if parameter.grad is not None:
                parameter.grad[..., ::3] = 0

    optimizer.register_step_pre_hook(mask)
    return optimizer


def thin_link():
    return strategies["thin_link"](period=PARITY_STEPS // 4, reducer="two_phase").build()


def test_rows_and_processes_agree_with_frozen_entries(workers):
    recordings = workers(3, record, thin_link, False, pruning_optimizer)
    for param in FlatParameters(build_model()).layout.params:
        for each in recordings:
            param.of(each.gradients)[..., ::3] = 0
    compare(recordings, thin_link, 0.0, False)


def test_a_change_that_cancels_is_not_taken_for_a_frozen_entry():
    """Its block is sent whole, as signs: every entry of the anchor moves in the first exchange."""
    strategy = begun("thin_link", {"period": 2, "delay": 0}, 1, torch.zeros(LAYOUT.d))
    first, second = gaussian(2, 1, LAYOUT.d, seed=0, dtype=torch.float32)
    second[0, 5] = -first[0, 5]
    step(strategy, first)
    step(strategy, second)
    assert strategy.evaluation().all()


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)
@pytest.mark.parametrize("name", ["thin_link", "compressed"])
def test_a_gpu_which_does_not_look_for_zeros_first_gets_the_same(monkeypatch, name, compressor):
    def result(frozen):
        options = {"compressor": compressor} | (ROUNDS if name == "thin_link" else {})
        strategy = begun(name, options, 2, gaussian(LAYOUT.d, seed=0, dtype=torch.float32))
        for gradients in gaussian(7, 2, LAYOUT.d, seed=1, dtype=torch.float32):
            step(strategy, gradients * ~frozen)
        return strategy.finish()

    masks = [torch.zeros(LAYOUT.d, dtype=torch.bool), frozen_entries("rows", 0)]
    expected = torch.cat([result(mask) for mask in masks])
    monkeypatch.setattr(zeros, "may_be_any", lambda condition: True)
    assert torch.equal(torch.cat([result(mask) for mask in masks]), expected)
