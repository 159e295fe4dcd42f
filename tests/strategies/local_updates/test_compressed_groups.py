"""Groups that compress are like single workers with the same parts: in their weights, and in the bytes between them."""

import numpy as np
import pytest
import torch
from hypothesis import given, strategies as st
from torch import nn

from disttrain.compression import QSGD, Identity, NoFeedback, PowerSGD, RowColumn
from disttrain.compression.means.grouped_mean import stacking_for
from disttrain.compression.means.vector_parts import VectorParts
from disttrain.core.parameters import Layout, ParameterSlice, lay_out
from disttrain.driver.attachment import attach
from disttrain.strategies import CO2Config, DiLoCoConfig, RareGossipConfig, ThinLinkConfig
from disttrain.worlds import StackedWorld, TorchWorld
from disttrain.worlds.host_world import HostWorld
from tests.strategies.local_updates.drive import begun, quadratic, start
from tests.strategies.trained import not_resumed_alike

LAYOUT = Layout((ParameterSlice("matrix", (12, 10), 0), ParameterSlice("vector", (8,), 120)), 128)
CONFIGS = {
    "signs": ThinLinkConfig(period=3),
    "fragments": ThinLinkConfig(period=4, fragments=4),
    "two phases": ThinLinkConfig(period=3, reducer="two_phase"),
    "co2": CO2Config(fits_link=False),
    "drawn": DiLoCoConfig(period=3, compressor=QSGD(bits=4), feedback=NoFeedback()),
    "low rank": DiLoCoConfig(period=3, compressor=PowerSGD(rank=1)),
}


def in_groups(config, size=2):
    return config.model_copy(update={"group_size": size})


def result(config, work):
    size, gradient = config.group_size, quadratic(0, 3, 128)
    strategy = begun(config, 3 * size, start(0, 128), LAYOUT)
    strategy.work = work and torch.tensor(work, dtype=torch.float64).repeat_interleave(size)
    for step in range(11):
        strategy.before_step()
        own = [gradient(worker // size, step, x.numpy()) for worker, x in enumerate(strategy.x)]
        strategy.x -= 0.1 * torch.from_numpy(np.array(own))
        strategy.after_step()
    return strategy.finish()


@given(st.lists(st.lists(st.integers(1, 150), min_size=1, max_size=3), min_size=1, max_size=5), st.integers(2, 5), st.booleans())
def test_the_parts_have_every_entry_once_and_join_to_the_whole(shapes, size, is_coded):
    layout = lay_out(
        [(str(number), torch.empty([*shape[:2], *[3] * (len(shape) > 2)])) for number, shape in enumerate(shapes)], 16
    )
    stacking = stacking_for(CO2Config(compressor=RowColumn()), layout, layout, size, num_servers=1) if is_coded else None
    parts, x = VectorParts(layout, HostWorld(StackedWorld(2 * size), size), stacking), torch.zeros(2, layout.d)
    for param in layout.params:
        param.flat(x).copy_(torch.arange(param.numel) + param.offset + 1.0)
    x = (x * torch.tensor([[1.0], [-1.0]])).repeat_interleave(size, 0)
    own, twice = parts.own(x), x.clone()
    assert torch.equal(own[0][own[0] != 0].sort().values, x[0][x[0] != 0])
    assert torch.equal(parts.whole(own), x)
    parts.add_to(twice, own)
    assert torch.equal(twice, 2 * x)


@pytest.mark.parametrize("name", CONFIGS)
def test_a_group_ends_where_a_single_worker_with_the_same_parts_does(name):
    """The single workers' vectors are the groups' parts, one after another. So only one fragment is possible."""
    config, gradient = CONFIGS[name].model_copy(update={"fragments": 1} if name == "fragments" else {}), quadratic(0, 3, 128)
    groups = begun(in_groups(config), 6, start(0, 128), LAYOUT)
    (parts,) = groups.parts
    singles = begun(config, 3, parts.own(groups.x)[0].numpy(), parts.layout)
    for step in range(11):
        change = 0.1 * torch.from_numpy(np.array([gradient(row // 2, step, x.numpy()) for row, x in enumerate(groups.x)]))
        for strategy, own in ((groups, change), (singles, parts.own(change))):
            strategy.before_step()
            strategy.x -= own
            strategy.after_step()
    assert torch.equal(parts.whole(singles.finish()), groups.finish())


@pytest.mark.parametrize("keeps_progress", [False, True])
def test_co2_by_parts_has_the_weights_and_metrics_of_single_workers(keeps_progress):
    outer = {"outer_lr": 0.7, "outer_momentum": 0.2, "penalty": "gap", "clip": 0.05, "warmup_rounds": 1}
    config = CO2Config(period=2, keeps_progress=keeps_progress, fits_link=False, compressor=Identity(), **outer)
    singles, groups = (begun(in_groups(config, size), 2 * size, start(0, 128), LAYOUT) for size in (1, 3))
    changes = 0.1 * torch.randn(9, 2, 128, generator=torch.Generator().manual_seed(0))
    for strategy in (singles, groups):
        for change in changes:
            strategy.before_step()
            strategy.x -= change.repeat_interleave(strategy.group_size, 0)
            strategy.after_step()
        strategy.land(strategy.fragments[0])
    assert 0 < singles.metrics["fraction_clipped"] < 1
    assert groups.metrics == pytest.approx(singles.metrics)
    torch.testing.assert_close(groups.x[::3], singles.x)
    torch.testing.assert_close(groups.finish(), singles.finish())


def test_a_landing_of_co2_does_not_splice_the_weights_that_one_worker_has_loaded():
    strategy = begun(in_groups(CONFIGS["co2"]), 4, start(0, 128), LAYOUT)
    strategy.after_step()
    strategy.x[1] += 1
    loaded = strategy.x.clone()
    strategy.after_step()
    assert torch.equal(strategy.x, loaded)


def end_of_a_run_with_one_wrong_entry(world, value):
    module, strategy = nn.Linear(8, 8), CO2Config(fits_link=False, compressor=Identity(), group_size=2).build()
    attach(module, strategy, world).register_optimizer(torch.optim.AdamW(module.parameters()))
    strategy.before_step()
    strategy.x[0, 0] = value
    strategy.after_step()
    with pytest.raises(RuntimeError, match="diverged") as raised:
        strategy.after_step()
    return str(raised.value)


@pytest.mark.parametrize(("value", "cause"), [(torch.inf, "not finite"), (1e9, "as large as"), (1e30, "as large as")])
def test_all_workers_of_a_group_end_if_one_part_diverges(workers, value, cause):
    assert all(cause in each for each in workers(4, end_of_a_run_with_one_wrong_entry, value))


def test_the_next_message_is_started_before_the_caller_gets_one():
    messages = iter(torch.arange(6.0).view(3, 1, 2, 1))
    assert next(HostWorld(StackedWorld(2), 2).gather_inside(messages)).flatten().tolist() == [0, 1]
    assert len(list(messages)) == 1


def test_each_worker_of_a_group_keeps_its_part_of_the_deltas_and_errors(workers):
    alone, of_a_pair = workers(2, entries_kept, 1)[0], workers(4, entries_kept, 2)[0]
    assert alone == dict.fromkeys(("error.0", "sent", "landed", "anchor"), 256 * 64)
    assert of_a_pair == dict.fromkeys(("error.0", "sent", "landed"), 128 * 64) | {"anchor": 256 * 64}


def entries_kept(world, group_size):
    strategy = CO2Config(group_size=group_size).build()
    attach(nn.Linear(64, 256, bias=False), strategy, world)
    strategy.settle()
    return {name: each.numel() for name, each in (strategy.shared | strategy.local).items() if each.numel() > 100}


def test_a_group_counts_by_the_work_of_its_members():
    config = DiLoCoConfig(period=3)
    expected = result(config, [1, 2, 5])
    torch.testing.assert_close(result(in_groups(config), [1, 2, 5]), expected, rtol=0, atol=1e-5)
    assert not torch.allclose(result(config, None), expected, atol=0.01)


def bytes_between_sites(world, group_size):
    """What this worker sends in three rounds on lanes that have members of another site, and its result."""
    sent, call = [], TorchWorld._call

    def counting(self, name, x, wire_bytes, primitive):
        sent.append(0 if "inside" in self.name else wire_bytes)
        return call(self, name, x, wire_bytes, primitive)

    torch.manual_seed(0)
    module, strategy = nn.Linear(300, 200), ThinLinkConfig(period=4, fragments=4, group_size=group_size).build()
    attach(module, strategy, world)
    TorchWorld._call = counting
    for _ in range(12):
        strategy.before_step()
        strategy.x.mul_(0.9 + 0.01 * (world.rank // group_size))
        strategy.after_step()
    strategy.settle()
    return sum(sent), strategy.finish()


def test_two_sites_of_two_workers_send_what_two_single_workers_do(workers):
    single, grouped = workers(2, bytes_between_sites, 1), workers(4, bytes_between_sites, 2)
    assert sum(sent for sent, _ in grouped) == pytest.approx(sum(sent for sent, _ in single), rel=0.06)
    assert {sent for sent, _ in grouped} == {grouped[0][0]}, "each sends a part"
    assert all(torch.equal(weights, grouped[0][1]) for _, weights in grouped)


@pytest.mark.slow
def test_rows_are_processes_and_resuming_is_bitwise(workers, parity):
    configs = {name: in_groups(config) for name, config in CONFIGS.items()}
    parity(*(configs[name].build for name in ("signs", "fragments", "two phases", "co2", "drawn")), sizes=(4,))
    assert workers(4, not_resumed_alike, configs, 14, (6, 7), timeout=300) == [[]] * 4


def after_a_restart_of_one_worker(world):
    results = []
    for config in (CO2Config(period=2, keeps_progress=True, fits_link=False), RareGossipConfig(period=2)):
        strategy = in_groups(config).build()
        attach(nn.Linear(8, 8), strategy, world)
        for step in range(6):
            strategy.before_step()
            strategy.x.add_(0.01 * (world.rank // 2))
            strategy.after_step()
            if step == 1 and world.rank == 0:  # as if the script had loaded weights there
                strategy.restart(strategy.x)
        results.append(bool(strategy.finish().isfinite().all()))
    return results


def test_a_worker_that_restarts_alone_still_lands_the_exchange_with_its_group(workers):
    assert workers(4, after_a_restart_of_one_worker, timeout=60) == [[True, True]] * 4
