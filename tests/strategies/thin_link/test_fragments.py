"""thin_link in fragments: each is a thin_link of its own with earlier rounds, and the timetable may change on the way."""

import copy
import itertools

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from torch import nn

from disttrain.compression import Identity, ScaledSign
from disttrain.core.parameters import Layout, ParameterSlice, lay_out
from disttrain.driver.attachment import attach
from disttrain.optim import AdamWConfig, Muon, MuonConfig, SGDConfig
from disttrain.optim.muon import pull_
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import ThinLinkConfig
from disttrain.strategies.local_updates.fragments import equal_fragments
from disttrain.strategies.local_updates.timetable import PERIOD, Timetable
from disttrain.strategies.thin_link.defaults import Steps, for_fragments
from disttrain.worlds import StackedWorld
from tests import parity
from tests.sockets import bytes_sent, bytes_sent_at_the_end
from tests.strategies.local_updates.drive import GAMMA, begun, close, layout_of, local_step, quadratic, recorded, run, start

SHAPES = st.lists(st.lists(st.integers(0, 9), max_size=3), min_size=1, max_size=6)


def laid_out(shapes, alignment=1):
    return lay_out([(str(number), torch.empty(shape)) for number, shape in enumerate(shapes)], alignment)


@given(SHAPES, st.sampled_from([1, 16]), st.integers(1, 9))
def test_fragments_have_every_entry_once_in_whole_rows(shapes, alignment, number):
    layout = laid_out(shapes, alignment)
    x = torch.arange(layout.d)[None]
    fragments = equal_fragments(layout, number, 16)
    assert torch.equal(torch.cat([fragment.of(x) for fragment in fragments], dim=1), x)
    assert len(fragments) <= number
    assert len(fragments) == 1 or all(fragment.layout.numel for fragment in fragments)
    for param in (param for param in layout.params if param.numel and param.shape):
        parts = [each.of(f.of(x))[0] for f in fragments for each in f.layout.params if each.name == param.name]
        assert torch.equal(torch.cat(parts), param.of(x)[0])


def test_a_large_embedding_is_split_and_the_other_matrices_are_mostly_whole():
    layout = laid_out([(49152, 576), *[(576, 576), (1536, 576), (576, 1536), (576,)] * 30])
    fragments = equal_fragments(layout, 8, 32)
    assert all(abs(fragment.layout.d / layout.d * 8 - 1) < 0.1 for fragment in fragments)
    assert [param.name for fragment in fragments for param in fragment.params].count("0") == 3
    assert sum(len(fragment.params) for fragment in fragments) == len(layout.params) + 2
    assert [fragment.lead for fragment in fragments] == list(range(0, 32, 4))


@pytest.mark.parametrize(
    ("given", "delay"), [({}, 2), ({"period": 32}, 2), ({"period": 30, "fragments": 8}, 4), ({"fragments": 4, "delay": 7}, 7)]
)
def test_an_exchange_gets_the_time_until_the_next_one(given, delay):
    assert ThinLinkConfig(**given).delay == delay


@pytest.mark.parametrize(
    ("optimizer", "workers", "steps", "said"),
    [
        (MuonConfig(), 2, 2000, "momentum_pull 0.8, outer_lr 1.21, outer_momentum 0.5"),
        (MuonConfig(), 7, None, "momentum_pull 0.8, outer_lr 1.69, outer_momentum 0.5"),
        (MuonConfig(), 8, None, "momentum_pull 0.8, outer_lr 2.3 (1 for vectors), outer_momentum 0.3, isotropic"),
        (AdamWConfig(), 7, 2000, "outer_lr 1.8, outer_momentum 0.5, isotropic"),
        (AdamWConfig(), 32, 2000, "outer_lr 3.59 (1 for vectors), outer_momentum 0.4, isotropic"),
        (AdamWConfig(), 64, 2000, "outer_lr 3.59 (1 for vectors), outer_momentum 0.4, isotropic"),
        (AdamWConfig(), 32, 128, "outer_lr 1.8"),
        (SGDConfig(), 32, 2000, "outer_lr 1"),
        (AdamWConfig(), 2, 2000, "outer_lr 1.52, outer_momentum 0.5, isotropic"),
        (AdamWConfig(), 2, 128, "outer_lr 1.21"),
        (SGDConfig(), 2, 2000, "outer_lr 1"),
        (AdamWConfig(), 1, 2000, "outer_lr 1"),
    ],
)
def test_the_outer_step_fits_the_optimizer_and_the_number_of_rounds(optimizer, workers, steps, said):
    strategy = ThinLinkConfig(period=32, fragments=8).build()
    strategy.context.total_steps = steps
    Engine(Replicas(parity.build_model(), workers), strategy, StackedWorld(workers), optimizer.build)
    assert strategy.description.endswith(f"; {said}")
    assert not strategy.warning


def outer_step_after_a_round(model, work):
    replicas, strategy = Replicas(model, len(work)), ThinLinkConfig(period=2, fragments=2).build()
    engine = Engine(replicas, strategy, StackedWorld(len(work)), AdamWConfig().build)
    strategy.work = torch.tensor(work, dtype=torch.float64)
    for _ in range(4):
        engine.step(torch.ones_like(replicas.x))
    return strategy.outer.description


@pytest.mark.parametrize(("work", "lr"), [([11, 1], "1.52"), ([12, 6, 3], "1.66"), ([7, 7, 7], "1.8")])
def test_the_outer_rate_follows_the_effective_number_of_workers_from_two_on(work, lr):
    assert outer_step_after_a_round(nn.Linear(8, 8), work) == f"outer_lr {lr}, outer_momentum 0.5, isotropic"


def test_adapters_get_no_outer_momentum():
    adapter = nn.ModuleDict({"lora_A": nn.Linear(8, 2, bias=False), "lora_B": nn.Linear(2, 8, bias=False)})
    assert outer_step_after_a_round(adapter, [1, 1]) == "outer_lr 1.52, isotropic"
    assert outer_step_after_a_round(adapter, [1] * 8) == "outer_lr 1.8, isotropic"


def test_among_many_only_matrices_get_the_higher_rate():
    layout, outer = laid_out([(4,), (4, 4), (2, 2, 2)]), for_fragments(8, Steps.NORMALISED, 8, None, adapters=False)
    mean = torch.cat([torch.ones(4), torch.eye(4).flatten(), torch.ones(8)])[None]
    anchor, momentum = torch.zeros(2, 1, layout.d)
    outer.shape_(mean, layout, mean.device, layout.d)
    outer.step_(anchor, momentum, mean)
    assert [-float(param.flat(anchor).min()) / 1.4 for param in layout.params] == pytest.approx([1, 2.8, 1.8])


def distance_from_the_minimum(optimizer, workers=2, **settings):
    torch.manual_seed(0)
    replicas, strategy = Replicas(nn.Linear(16, 16), workers), ThinLinkConfig(period=16, fragments=4, **settings).build()
    engine = Engine(replicas, strategy, StackedWorld(workers), optimizer.build, lambda step: min(1, (300 - step) / 120))
    minimum = torch.randn(1, replicas.layout.d)
    for _ in range(300):
        engine.step(replicas.x - minimum)
    return float((strategy.finish() - minimum).square().mean().sqrt())


def test_long_outer_steps_give_way_to_plain_ones_where_workers_reach_the_minimum_within_a_round():
    adamw = AdamWConfig(lr=0.3, weight_decay=0.0)
    plain, long = distance_from_the_minimum(adamw, outer_lr=1.0), distance_from_the_minimum(adamw, outer_lr=1.8, isotropic=True)
    assert distance_from_the_minimum(adamw) < 2 * plain < long / 3
    assert distance_from_the_minimum(adamw, 32, reducer="gather") < 2 * plain


def reference(gradient, x0, n, steps, period, delay, parts, lr, momentum, decay):
    """The formulas of the module's docstring, with signs of one block for each fragment. Returns x after every step."""
    anchor, x, error, velocity = x0.copy(), np.tile(x0, (n, 1)), np.zeros((n, len(x0))), np.zeros(len(x0))
    due, trace = {}, []
    for step in range(1, steps + 1):
        x -= GAMMA * np.array([gradient(worker, step, x[worker]) for worker in range(n)])
        for number, part in enumerate(parts):
            if (step, number) in due:
                delta, mean = due[step, number]
                velocity[part] = momentum * velocity[part] + mean
                move = lr * (mean + momentum * velocity[part])
                anchor[part] -= move
                x[:, part] += delta - move
            if (step + number * period // len(parts)) % period == 0:
                delta = anchor[part] - x[:, part]
                owed = decay * error[:, part] + delta
                signs = np.sign(owed) * np.abs(owed).mean(1, keepdims=True)
                error[:, part] = owed - signs
                due[step + delay, number] = delta, signs.mean(0)
        trace.append(x.copy())
    return np.array(trace)


@settings(max_examples=20)
@given(st.integers(1, 4), st.integers(4, 7), st.integers(1, 4), st.sampled_from([0.0, 0.5]))
def test_fragments_follow_the_formulas(number, period, delay, momentum):
    config = ThinLinkConfig(period=period, fragments=number, delay=delay, outer_lr=1.2, outer_momentum=momentum, reducer="gather")
    parts = [slice(i * 24 // number, (i + 1) * 24 // number) for i in range(number)]
    expected = reference(quadratic(0, 3, 24), start(0, 24), 3, 20, period, delay, parts, 1.2, momentum, config.feedback.decay)
    assert close(run(config, quadratic(0, 3, 24), start(0, 24), 3, 20)[0], expected, 1e-6)


@pytest.mark.parametrize("steps", range(8, 13))
@pytest.mark.parametrize("compressor", [Identity(), ScaledSign(block=2)], ids=str)
def test_a_run_ends_with_the_mean_of_all_steps_whatever_is_in_flight(steps, compressor):
    config = ThinLinkConfig(period=4, fragments=4, delay=2, compressor=compressor, feedback={"name": "ef14"}, outer_lr=1.0)
    gradient = recorded(0, 2, steps, 16)
    moved = sum(gradient(worker, step, None) for worker in range(2) for step in range(1, steps + 1))
    assert close(run(config, gradient, np.zeros(16), 2, steps)[1], -GAMMA * moved / 2, 1e-6)


def test_the_isotropic_step_takes_the_rows_of_a_fragment_as_a_matrix():
    config = ThinLinkConfig(period=2, fragments=2, delay=0, compressor=Identity(), isotropic=True)
    strategy = begun(config, 1, np.zeros(48), Layout((ParameterSlice("w", (6, 8), 0),), 48))
    local_step(strategy, lambda worker, step, x: start(0, 48) * np.repeat([1, 3, 9, 1, 3, 9], 8), 1)
    first, second = strategy.anchor.view(2, 3, 8)
    values = torch.linalg.svdvals(second)
    assert not first.any()
    assert values.max() < 1.8 * values.min()


def test_a_pull_moves_the_momentum_of_the_given_rows_alone():
    torch.manual_seed(0)
    weight = nn.Parameter(torch.randn(8, 6))
    muon = Muon([("w", weight)], split={"w": 2})
    weight.grad = torch.randn(8, 6)
    muon.step()
    momenta = [muon.state[weight][f"momentum.{part}"] for part in (0, 1)]
    expected, (own, mean) = torch.cat(momenta), torch.randn(2, 5, 6)
    pull_(expected[None, 2:4], own[None, :2], mean[None, :2], 0.8)
    pull_(expected[None, 4:7], own[None, 2:], mean[None, 2:], 0.8)
    muon.pull_momentum({weight: (own, mean)}, 0.8, {weight: 2})
    assert torch.equal(torch.cat(momenta), expected)


def test_with_muon_rows_and_processes_are_bitwise_the_same(workers):
    build, muon = ThinLinkConfig(period=6, fragments=6).build, MuonConfig(ns_dtype="float32").build
    parity.compare(workers(2, parity.record, build, False, muon), build, 0.0, False, muon)


def test_deltas_count_by_their_work():
    strategy = begun(ThinLinkConfig(period=2, fragments=2, compressor=Identity(), outer_lr=1.0), 2, np.zeros(4))
    strategy.work = torch.tensor([3.0, 1.0], dtype=torch.float64)
    for step in range(1, 6):
        local_step(strategy, lambda worker, step, x: np.full(4, [-1.0, -5.0][worker]), step)
    assert strategy.shared["senders"].tolist() == [[pytest.approx(1.6)] * 2]
    assert close(strategy.finish().numpy()[0], np.full(4, 5 * GAMMA * 2))


# --- other rounds on the way -----------------------------------------------------------------------------------------

CHANGES = st.dictionaries(st.integers(0, 40), st.tuples(st.integers(1, 20), st.floats(0, 1)), max_size=5)


@given(st.integers(1, 8), CHANGES)
def test_after_any_changes_every_fragment_goes_on_in_its_turn(number, changes):
    timetable, closes = Timetable(8, 1, [index * 8 // number for index in range(number)]), [[0] for _ in range(number)]
    for step in range(100):
        for own, age in zip(closes, timetable.ages(step), strict=True):
            own += [step] * (age == 0 and step > 0)
            assert own[-1] == step - age
        if step in changes:
            timetable.change(step, changes[step][0], round(changes[step][0] * changes[step][1]))
    assert all(own[-1] - own[-2] == timetable.state[0, PERIOD] for own in closes)
    assert max(later - earlier for own in closes for earlier, later in itertools.pairwise(own)) <= 60


def retimed(changes, first, last, state=None):
    strategy = ThinLinkConfig(period=8, fragments=4, compressor=Identity(), outer_lr=1.0).build()
    strategy.may_retime = True
    begun(strategy, 2, np.zeros(12), layout_of({"a": 5, "b": 7}))
    if state is not None:
        strategy.settle()
        for name, tensor in (strategy.shared | strategy.local | {"x": strategy.x}).items():
            tensor.copy_(state[name])
    for step in range(first + 1, last + 1):
        local_step(strategy, recorded(0, 2, 50, 12), step)
        if step in changes:
            strategy.retime(changes[step][0], max(1, round(changes[step][0] * changes[step][1])))
    return strategy


@settings(max_examples=15)
@given(CHANGES, st.integers(1, 49))
def test_changed_rounds_lose_no_step_and_resume_bitwise(changes, stop):
    stopped, expected = retimed(changes, 0, stop), retimed(changes, 0, 50).finish()
    stopped.settle()
    state = copy.deepcopy(stopped.shared | stopped.local | {"x": stopped.x})
    assert torch.equal(retimed(changes, stop, 50, state).finish(), expected)
    assert close(expected.numpy()[0], -GAMMA * np.random.default_rng(0).standard_normal((50, 2, 12)).mean(1).sum(0))


# --- bytes -----------------------------------------------------------------------------------------------------------


def counted_and_sent(world):
    """Bytes of three rounds, as the strategy announces them, as they are counted, and as the kernel counts them."""
    module, strategy = nn.Embedding(4000, 512), ThinLinkConfig(period=4, fragments=4).build()
    attach(module, strategy, world)
    counted, sent = world.traffic.wire_bytes, bytes_sent()
    for _ in range(12):
        strategy.before_step()
        strategy.x.mul_(0.99)
        strategy.after_step()
    strategy.settle()
    return 3 * strategy._round_bytes, world.traffic.wire_bytes - counted, bytes_sent_at_the_end() - sent


def test_bytes_agree_with_the_kernels_count(workers):
    for announced, counted, sent in workers(2, counted_and_sent):
        assert announced == counted == pytest.approx(3 * 4000 * 512 * (1 + 32 / 1024) / 8, rel=0.001)
        assert sent == pytest.approx(counted, rel=0.03)
