"""The states of a checkpoint that is not in tiles arrive there entry by entry, and go back for another compressor."""

from unittest.mock import patch

import pytest
import torch
from torch import nn

import disttrain
from disttrain.compression import EF14, Int8, NoFeedback, RowColumn
from disttrain.compression.feedback.compact_error import COMPACT_KINDS
from disttrain.strategies import CompressedConfig, EControlConfig, EF21Config, QuantizedConfig
from disttrain.strategies.restoring import restore_states
from disttrain.worlds import StackedWorld
from tests.compression.small_stacks import SHAPES, begun, drawn, entries_of, layout_of, mean_of, small_stacks, without_tiles

CONFIGS = {"econtrol": EControlConfig(), "ef21": EF21Config(), "two bits": QuantizedConfig(bits=2)}


def resumed(old, config):
    """Returns a strategy that has begun its first step, by a parameter without entries."""
    new = begun(config, SHAPES, len(old.x))
    empty = next(param for param in new.layout.params if not param.numel)
    with small_stacks():
        new.rearrange(old.arrangement)
        restore_states(new, old.shared | old.local)
        assert new.arrangement == old.arrangement
        new.reduce_in_place([empty], [empty.flat(new.x)])
    return new


@pytest.mark.parametrize(("workers", "group_size"), [(2, 1), (3, 1), (4, 2), (6, 2)])
@pytest.mark.parametrize("name", CONFIGS)
def test_states_by_shape_and_by_width_arrive_in_tiles(name, workers, group_size):
    reducer = "two_phase" if workers // group_size > 2 else "gather"
    config = CONFIGS[name].model_copy(update={"group_size": group_size, "reducer": reducer})
    with without_tiles():
        old = begun(config, SHAPES, workers)
        for step in range(2):
            mean_of(old, drawn(old, step))
    new = resumed(old, config)
    assert new.arrangement == old.arrangement | {"tiles": 1}
    assert new.shared["exchanges"] == 2
    before, after = entries_of(old), entries_of(new)
    assert before.keys() == after.keys()
    assert any("server" in kind for kind in after) == (reducer == "two_phase")
    for kind, values in before.items():
        assert values.any()
        if kind in COMPACT_KINDS:
            assert (after[kind] - values).norm() < 0.2 * values.norm()
        else:
            assert torch.equal(after[kind], values), kind


@pytest.mark.parametrize("feedback", [EF14(), NoFeedback()], ids=str)
@pytest.mark.parametrize("group_size", [1, 2])
def test_compressed_keeps_the_scales_with_which_it_began(group_size, feedback):
    config = CompressedConfig(compressor=RowColumn(bits=4), feedback=feedback, group_size=group_size)
    with without_tiles():
        old = begun(config, SHAPES, 4)
        mean_of(old, drawn(old, 0))
    new = resumed(old, config)
    with without_tiles():
        expected = mean_of(old, drawn(old, 1))
    torch.testing.assert_close(mean_of(new, drawn(old, 1)), expected, rtol=0, atol=0)
    assert "tiles" not in new.arrangement


@pytest.mark.parametrize("workers", [2, 4])
def test_states_leave_the_tiles_for_another_compressor(workers):
    old = begun(CompressedConfig(compressor=RowColumn(), feedback=EF14()), SHAPES, workers)
    mean_of(old, drawn(old, 0))
    new = resumed(old, CompressedConfig(compressor=Int8()))
    assert "tiles" not in new.arrangement
    torch.testing.assert_close(entries_of(new), entries_of(old), rtol=0, atol=0)


def test_a_relayed_run_adopts_the_mean_of_states_in_tiles():
    old = begun(EControlConfig(), SHAPES, 2)
    mean_of(old, drawn(old, 0))
    with patch("disttrain.strategies.compressed.sends_directly", lambda _: False), small_stacks():
        new = begun(EControlConfig(), SHAPES, 2)
        new.rearrange(old.arrangement)
        new.adopt([{name: state[rank : rank + 1] for name, state in old.local.items()} for rank in range(2)])
    assert "tiles" not in new.arrangement
    after = entries_of(new)
    for kind, values in entries_of(old).items():
        assert values.any()
        torch.testing.assert_close(after[kind].mean(0), values.mean(0))


def means_around_an_upgrade(world, group_size):
    layout = layout_of(SHAPES)
    gradients = torch.randn(3, world.size, layout.d, generator=torch.Generator().manual_seed(0))[:, world.positions]
    with small_stacks():
        with without_tiles():
            strategy = EControlConfig(group_size=group_size, reducer="two_phase").build()
            strategy.begin(torch.zeros(len(world.ids), layout.d), layout, world)
            first = mean_of(strategy, gradients[0])
        return torch.stack([first, mean_of(strategy, gradients[1]), mean_of(strategy, gradients[2])])


@pytest.mark.parametrize("group_size", [1, 2])
def test_real_processes_move_their_states_as_a_simulation_does(workers, group_size):
    simulated = means_around_an_upgrade(StackedWorld(4), group_size)
    for real in workers(4, means_around_an_upgrade, group_size):
        assert torch.equal(real, simulated)


def hook_after_an_upgrade(world):
    def hooked(width=64):
        model = nn.parallel.DistributedDataParallel(nn.Linear(width, 64))
        state = disttrain.CommHookState(model, "ef21")
        model.register_comm_hook(state, disttrain.comm_hook)
        return model, state

    def gradient_of(model):
        model.zero_grad()
        (model(torch.eye(64)) * factors[world.rank]).sum().backward()
        return model.module.weight.grad

    factors = torch.randn(world.size, 64, 64, generator=torch.Generator().manual_seed(0))
    with without_tiles():
        model, state = hooked()
        for _ in range(12):
            gradient_of(model)
        saved = state.state_dict() | {"format": 1, "release": "0.4.0"}
        of_another_model = hooked(32)[1].state_dict()
    model, state = hooked()
    state.load_state_dict(saved)
    torch.testing.assert_close(gradient_of(model), factors.mean(0).T, rtol=0, atol=0.01)  # the estimates had converged
    before = state.state_dict()
    with pytest.raises(ValueError, match="another model"):
        state.load_state_dict(of_another_model)
    torch.testing.assert_close(state.state_dict()["strategy"], before["strategy"], rtol=0, atol=0)
    return before["arrangement"]


def test_a_hook_takes_a_state_of_its_first_format_and_keeps_its_own_if_that_does_not_fit(workers):
    assert all(arrangement["tiles"] for arrangement in workers(2, hook_after_an_upgrade))
