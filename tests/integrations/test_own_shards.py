"""On equal hosts, each process sends the gradients of its own shards to its peers, during backward."""

import copy
import io

import pytest
import torch
from torch.distributed.fsdp import register_fsdp_forward_method

from disttrain.compression.means.compressed_mean import CompressedMean
from disttrain.compression.messages.plan import Tiling
from disttrain.compression.row_column.compressor import RowColumnInTiles
from disttrain.core.dtensors import gathered, shard_of
from disttrain.core.errors import UserError
from disttrain.core.parameters import lay_out
from disttrain.core.wrapping import wrap
from disttrain.routes import gradient_jobs
from disttrain.strategies import EControlConfig
from disttrain.worlds import StackedWorld
from tests.compression.small_stacks import small_stacks
from tests.driver.loops import logged
from tests.integrations.fixed_sites import UNEQUAL, site_and_mesh, weights_of
from tests.integrations.sharded_loops import Loop, Model
from tests.optim.sharded_modules import mesh_of

slow = pytest.mark.slow
EXACT = {"strategy": "compressed", "compressor": {"name": "identity"}}


def plain(loop, step):
    loop.loss(step).backward()


def twice_forward(loop, step):
    (loop.loss(step, slice(4)) + loop.loss(step, slice(4, None))).backward()


def after_a_reference_pass(loop, step):
    with torch.no_grad():
        loop.loss(step)
    plain(loop, step)


def after_a_skipped_step(loop, step):
    plain(loop, 99)
    loop.optimizer.zero_grad()
    plain(loop, step)


def recomputed(loop, step, is_reentrant=False):
    loop.model.recomputes = is_reentrant
    plain(loop, step)


def reentrant(loop, step):
    recomputed(loop, step, is_reentrant=True)


def in_four_passes(loop, step):
    loop.in_passes(step, 4)


def in_passes_by_host(loop, step):
    loop.in_passes(step, 1 + loop.rank // 2)


def jobs_and_first_gradients(loop):
    """Returns a list that notes when a job starts, and when backward has reached the first layer."""
    events = []

    def note_the_gradient(_, __, output):
        if output.requires_grad:
            output.register_hook(lambda _: events.append("first"))

    wrap(loop.exchange.attached.strategy.gradients, "start", lambda start, *job: (events.append("job"), start(*job))[1])
    loop.model.first.register_forward_hook(note_the_gradient)
    return events


def as_torch_does(world, loops):
    """Returns for each loop whether gradients have left before backward has reached the first layer, and what was said."""
    found = []
    for backward in loops:
        expected = Loop(world).train(range(3), plain)
        with logged() as lines, pytest.MonkeyPatch.context() as patch:
            patch.setattr(gradient_jobs, "LEAST_ENTRIES", 1)
            loop = Loop(world, EXACT)
            events = jobs_and_first_gradients(loop)
            torch.testing.assert_close(loop.train(range(3), backward), expected, rtol=0, atol=1e-6)
            loop.exchange.finish()
        found.append((events[events.index("job") :].count("first") >= 3, loop.sent, str(lines)))
    return found


@pytest.mark.parametrize(
    "loops",
    [
        (plain, in_four_passes),
        pytest.param((plain, twice_forward, after_a_reference_pass, recomputed, reentrant, in_passes_by_host), marks=slow),
    ],
    ids=["usual", "others"],
)
def test_gradients_leave_in_the_last_backward_and_the_loops_clipping_sees_their_mean(workers, loops):
    found = workers(4, as_torch_does, loops)[0]
    for leaves_early, sent, text in found:
        assert leaves_early
        assert sent == found[0][1]
        assert "own gradient" not in text


def test_a_skipped_step_is_not_taken_for_one_of_several_passes(workers):
    ((leaves_early, _, text),) = workers(4, as_torch_does, [after_a_skipped_step])[0]
    assert leaves_early
    assert "own gradient" not in text


def without_the_models_hooks(world):
    def backward(loop, step):
        loop.model.recomputes = [None, False, True][step]
        for half in (slice(4), slice(4, None)):
            x = torch.randn(8, 5, generator=torch.Generator().manual_seed(100 * step + loop.rank))[half]
            ((loop.model.predict(x)["output"] - x[:, :1]).square().sum() / 8).backward()

    loop = Loop(world, EXACT, mesh=mesh_of(2, 1))
    loop.model.predict = loop.model.forward
    register_fsdp_forward_method(loop.model, "predict")
    expected = Loop(world, mesh=mesh_of(2, 1)).train(range(3))
    torch.testing.assert_close(loop.train(range(3), backward), expected, rtol=0, atol=1e-6)
    loop.exchange.finish()


def test_a_loop_that_does_not_call_the_model_clips_the_mean_too(workers):
    workers(2, without_the_models_hooks)


def with_unequal_passes(world):
    loop = Loop(world, EXACT, mesh=mesh_of(2, 1))
    loop.train([0])
    with pytest.raises(UserError, match=r"different numbers of backward passes .* model.set_requires_gradient_sync\(False\)"):
        loop.train(range(1, 3), lambda loop, step: loop.in_passes(step, 1 + loop.rank, says_so=False))


def test_hosts_whose_unmarked_passes_differ_in_number_are_refused(workers):
    workers(2, with_unequal_passes)


def with_a_host_that_ends(world, habit):
    """The second host ends after two steps. Passes that are not marked must give what marked ones give."""

    def trained(says_so):
        loop = Loop(world, EXACT, mesh=mesh_of(2, 1))
        for step in range(2 if world.rank else 4):
            loop.in_passes(step, 3, says_so)
            if habit == "steps without gradients" and step == 2:
                loop.optimizer.zero_grad()
            loop.train([step], lambda *_: None, clips=False)
            if habit == "discards a pass" and step in (1, 2):
                loop.in_passes(99, 1)
                loop.optimizer.zero_grad()
        with logged() as lines:
            loop.exchange.finish()
        assert "differ" not in str(lines)
        return weights_of(loop.model)

    weights = trained(says_so=False)
    torch.testing.assert_close(weights, trained(says_so=True), rtol=0, atol=1e-6)
    return weights


@pytest.mark.parametrize("habit", ["none", "discards a pass", "steps without gradients"])
def test_a_host_that_has_ended_takes_part_in_every_pass_of_the_others(workers, habit):
    assert torch.equal(*workers(2, with_a_host_that_ends, habit))


def with_idle_experts(world):
    def backward(loop, step):
        loop.loss(step, experts=[0] if step == 1 else [loop.rank // 2]).backward()

    loop, states = Loop(world, {"strategy": "econtrol"}, find_unused_parameters=True), []
    idle = loop.model.blocks[1].experts[1].weight
    for step in range(3):
        weights = loop.train([step], backward, clips=False)
        errors = loop.exchange.attached.strategy.states_by_parameter()["error"]["blocks.1.experts.1.weight"]
        states.append(torch.cat([shard_of(idle).flatten(), errors[0]]))
    loop.exchange.finish()
    strict = Loop(world, {"strategy": "econtrol"})
    with pytest.raises(UserError, match=r"experts\.\d\.weight has no gradient in this step"):
        strict.train([0], backward, clips=False)
    return weights, states


@slow
def test_an_expert_moves_if_any_host_uses_it_and_otherwise_keeps_its_weights_and_its_error(workers):
    found = workers(4, with_idle_experts)
    for weights, (first, idle, last) in found:
        assert torch.equal(weights, found[0][0])
        assert torch.equal(first, idle)
        assert not torch.equal(idle, last)


def with_a_bad_entry(world):
    loop = Loop(world, {"strategy": "econtrol"})
    weights = loop.train(range(2), clips=False)
    bias = loop.model.blocks[0].experts[0].bias
    for parameter in loop.model.parameters():
        parameter.grad = torch.ones_like(parameter)
    shard_of(bias.grad)[0] = torch.nan if world.rank == 3 else 1.0
    assert torch.equal(loop.train([2], lambda *_: None, clips=False), weights)
    assert all(state.isfinite().all() for state in loop.exchange.attached.strategy.local.values())
    weights = loop.train([3], clips=False)
    loop.exchange.finish()
    return weights


@slow
def test_a_bad_entry_in_one_shard_skips_the_step_in_all_processes_and_enters_no_state(workers):
    first, *others = workers(4, with_a_bad_entry)
    assert all(torch.equal(first, each) for each in others)


# --- simulated equals real -------------------------------------------------------------------------------------------------


def recorded(world, reducer):
    """Returns the layouts, and this process's gradients before and after the exchange, in each step."""
    loop, steps = Loop(world, {"strategy": "econtrol", "reducer": reducer}, mesh=mesh_of(world.size // 2, 2)["b"]), []
    apart, layout = Loop(world, mesh=mesh_of(world.size // 2, 2)["b"]), loop.exchange.attached.strategy.layout

    def gradients(each):
        named = dict(each.model.named_parameters())
        return torch.cat([shard_of(named[param.name].grad).flatten() for param in layout.params])

    for step in range(3):
        for own, other in zip(apart.model.parameters(), loop.model.parameters(), strict=True):
            shard_of(own).copy_(shard_of(other))
        plain(apart, step)
        plain(loop, step)
        steps.append((gradients(apart), gradients(loop)))
        apart.optimizer.zero_grad()
        loop.train([step], lambda *_: None, clips=False)
    loop.exchange.finish()
    return layout, steps


@pytest.mark.parametrize(("hosts", "reducer"), [(2, "gather"), pytest.param(3, "two_phase", marks=slow)])
def test_the_peers_compute_what_the_rows_of_a_simulation_do(workers, hosts, reducer):
    found, config = workers(2 * hosts, recorded, reducer), EControlConfig(reducer=reducer)
    config = config.model_copy(update={"compressor": RowColumnInTiles(bits=2)})
    for place in range(2):
        layout, world, mean = found[place][0], StackedWorld(hosts), CompressedMean(config)
        with small_stacks(2**9):
            stacking = Tiling(layout, lay_out(list(Model().named_parameters())), 1, hosts if hosts > 2 else 1, bits=2)
        assert len(stacking.messages) > 3
        mean.begin(stacking.part_layout, world, torch.float32, torch.device("cpu"), 0)
        for step in range(3):
            own, means = (torch.stack([steps[step][kind] for _, steps in found[place::2]]) for kind in range(2))
            own, means = ({param.name: param.flat(each) for param in layout.params} for each in (own, means))
            rows, _ = mean.compress(world, stacking.part_layout.params, [stack.read(own) for stack in stacking.stacks])
            mean.advance()
            for stack, row in zip(stacking.stacks, rows, strict=True):
                assert torch.equal(stack.read(means), row.expand(hosts, -1))


# --- ddp, and the relay ----------------------------------------------------------------------------------------------------


def under_ddp(world):
    expected, loop = Loop(world).train(range(3)), Loop(world, {"strategy": "ddp"})
    before = loop.sent
    assert torch.equal(loop.train(range(3)), expected)
    sent = (loop.sent - before) / 3 / (4 * len(expected))
    loop.exchange.finish()
    by_host = Loop(world, {"strategy": "ddp"}, mesh=mesh_of(2, 2)["b"])
    torch.testing.assert_close(by_host.train(range(3)), expected, rtol=0, atol=1e-6)
    by_host.exchange.finish()
    return sent, loop.exchange.traffic.exposed_seconds


def test_under_ddp_fsdps_own_all_reduce_stays_and_is_counted(workers):
    sent, waited = workers(4, under_ddp)[0]
    assert sent == pytest.approx(1, rel=0.02)
    assert waited > 0


def with_unequal_batches(world):
    """The second host counts three times as much."""
    size = 2 + 4 * (world.rank // 2)
    expected = Loop(world).train(range(3), lambda loop, step: (loop.loss(step) * size / 4).backward())
    loop = Loop(world, {"strategy": "ddp"}, batch_size=size)
    torch.testing.assert_close(loop.train(range(3)), expected, rtol=0, atol=1e-6)
    loop.exchange.finish()


@slow
def test_under_ddp_hosts_with_unequal_batches_are_weighted(workers):
    workers(4, with_unequal_batches)


def ending_early(world):
    loop = Loop(world, {"strategy": "econtrol"})
    loop.train(range(2 + world.rank // 2))
    return weights_of(loop.exchange.finish())


@slow
def test_a_host_that_ends_early_takes_part_in_the_others_backward(workers):
    first, *others = workers(4, ending_early)
    assert all(torch.equal(first, each) for each in others)


def ending_at_once_after_fsdps_all_reduce(world):
    loop = Loop(world, {"strategy": "ddp"})
    loop.train(range(2))
    with pytest.MonkeyPatch.context() as patch:  # as if the other host had gone on
        patch.setattr(loop.exchange.attached.weights._roll, "catch_up", lambda steps, skip_step: skip_step())
        with pytest.raises(UserError, match="give them equally many batches, or use the strategy ddp_cast"):
            loop.exchange.attached.catch_up()
    loop.exchange.finish()


@slow
def test_under_ddp_a_host_cannot_stand_in_for_fsdps_all_reduce_and_says_so(workers):
    workers(4, ending_at_once_after_fsdps_all_reduce)


def on_unequal_hosts(world):
    with logged() as lines:
        loop = Loop(world, {"strategy": "econtrol"}, mesh=site_and_mesh(UNEQUAL)[1])
        loop.train(range(2), clips=False)
    return weights_of(loop.exchange.finish()), str(lines)


@slow
def test_unequal_hosts_relay_and_say_what_that_costs(workers):
    (first, text), *others = workers(3, on_unequal_hosts)
    assert all(torch.equal(first, each) for each, _ in others)
    assert "unequal numbers of processes" in text
    assert "1 Gbit/s" in text


def resumed(world, settings):
    straight, first, again = (Loop(world, settings) for _ in range(3))
    first.train(range(3), clips=False)
    torch.save(first.exchange.state_dict(), file := io.BytesIO())
    again.model.load_state_dict(first.model.state_dict())
    again.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
    again.exchange.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert torch.equal(again.train(range(3, 6), clips=False), straight.train(range(6), clips=False))
    for loop in (straight, first, again):
        loop.exchange.finish()
    return gathered(again.model.last.weight.detach())


@slow
@pytest.mark.parametrize(
    "settings",
    [{"strategy": "econtrol", "delay": 1, "delay_after": 2}, {"strategy": "ef21"}, {"strategy": "quantized", "bits": 2}],
    ids=str,
)
def test_three_hosts_resume_bitwise(workers, settings):
    first, *others = workers(6, resumed, settings | {"reducer": "two_phase"})
    assert all(torch.equal(first, each) for each in others)
