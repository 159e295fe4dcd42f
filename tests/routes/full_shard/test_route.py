"""What the route for FSDP2 proves, refuses and leaves to the program."""

from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp._fully_shard import _fsdp_collectives
from torch.distributed.tensor import DTensor, Shard, distribute_module
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from disttrain.core.errors import UserError
from disttrain.integrations.choice import chosen
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.shard_exchange import exchange
from disttrain.worlds.traffic import Traffic
from tests.integrations.fixed_sites import weights_of
from tests.integrations.hosts import said
from tests.routes.full_shard.loops import EXACT, QUANTIZED, Habits, Loop, on_hosts_of, sharded


def doubled(original, self, **arguments):
    original(self, **arguments)
    if dist.get_rank() == 1:
        arguments["output_tensor"].mul_(2)


def with_another_collective(world, kind):
    on_hosts_of(1)
    theirs = getattr(_fsdp_collectives, kind)
    original = theirs.__call__
    with (
        patch.object(theirs, "__call__", lambda self, **given: doubled(original, self, **given)),
        Loop(QUANTIZED) as loop,
        pytest.raises(UserError, match=r"does not give what that of FSDP2 .* No weight has been changed") as error,
    ):
        loop.step(0)
    return str(error.value)


@pytest.mark.parametrize(("kind", "name"), [("DefaultAllGather", "all-gather"), ("DefaultReduceScatter", "reduce-scatter")])
def test_a_collective_that_differs_in_one_process_is_refused_in_all(workers, kind, name):
    for message in workers(2, with_another_collective, kind):
        assert message.startswith(f"disttrain's {name}")


class OwnCollective:
    allocate = staticmethod(torch.empty)


def with_refused_habits(world):
    on_hosts_of(1)
    for setter in ("set_custom_all_gather", "set_custom_reduce_scatter"):
        model = sharded(Habits())
        getattr(model.blocks[1], setter)(OwnCollective())
        with pytest.raises(UserError, match=f"remove that call of {setter}"):
            route_for(model, RouteSetup(chosen("quantized", {})))
    with pytest.raises(UserError, match="power_sgd needs a whole model"):
        Loop({"strategy": "compressed", "compressor": {"name": "power_sgd"}})
    for settings in ({"strategy": "co2"}, QUANTIZED | {"delay": 1}):
        with pytest.raises(UserError, match="needs a model on each host"):
            Loop(settings, door="attach")
    with Loop(QUANTIZED) as loop:
        loop.model.set_requires_all_reduce(False)
        with pytest.raises(UserError, match="only this host's gradients"):
            loop.step(0)


def test_what_the_route_cannot_serve_is_refused(workers):
    workers(2, with_refused_habits)


def on_one_host(world):
    on_hosts_of(2)
    words = said()
    with Loop() as plain, Loop(QUANTIZED, door="attach") as alone, Loop(QUANTIZED | {"group_size": 1}, door="attach") as apart:
        assert torch.equal(alone.train(2).weights(), plain.train(2).weights())
        assert not torch.equal(apart.train(2).weights(), plain.weights())
    return words()


def test_one_host_keeps_fsdps_collectives_unless_it_is_given_groups(workers):
    words = workers(2, on_one_host)[0]
    assert "FSDP keeps its own collectives, and quantized changes nothing" in words
    assert "stays sharded over 2 processes in 2 groups" in words


def without_room(world):
    on_hosts_of(1)
    words = said()
    habits = Habits(accumulates="no all-reduce")
    with patch.object(exchange, "installed_bytes", lambda *_: 1000 if world.rank else 2**40), Loop(EXACT, habits) as ours:
        torch.testing.assert_close(ours.train(2).weights(), Loop(None, habits).train(2).weights())
    with Loop(EXACT, Habits(accumulates="unmarked")) as loop:
        loop.train(2)
    return words()


def test_passes_that_cannot_wait_send_each_and_the_run_says_why(workers):
    words = workers(2, without_room)[0]
    assert "would leave little memory" in words
    assert "the last pass of a step is not known" in words


def with_tensor_parallelism(mesh):
    model = perceptron()
    parallelize_module(model, mesh["inner"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return fsdp.fully_shard(model, mesh=mesh["outer"]), dist.get_rank() // 2


def with_named_axes(mesh):
    """All parameters are DTensors on the whole mesh before FSDP sees them."""
    model = distribute_module(perceptron(), mesh)
    model.register_forward_pre_hook(lambda _, inputs: (DTensor.from_local(inputs[0], mesh, [Shard(0)] * 2),))
    model.register_forward_hook(lambda *arguments: arguments[-1].to_local())
    return fsdp.fully_shard(model, mesh=mesh, dp_mesh_dims=fsdp.DataParallelMeshDims(shard=("outer", "inner"))), dist.get_rank()


def perceptron():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 64))


def on_a_mesh(world, build):
    on_hosts_of(2)
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    ends = []
    for settings in (None, EXACT, QUANTIZED):
        model, part = build(mesh)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        traffic = Traffic()
        if settings is not None:
            others = {key: value for key, value in settings.items() if key != "strategy"}
            route_for(model, RouteSetup(chosen(settings["strategy"], others), traffic))
        for step in range(3):
            model(torch.randn(4, 64, generator=torch.Generator().manual_seed(10 * step + part))).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        ends.append(weights_of(model) - weights_of(perceptron()))
        assert (traffic.host_bytes > 0) == (settings is not None)
    plain, exact, compressed = ends
    torch.testing.assert_close(exact, plain)
    assert 0 < (compressed - plain).norm() < 0.2 * plain.norm()


def test_tensor_parallelism_inside_a_host_is_served(workers):
    workers(4, on_a_mesh, with_tensor_parallelism)


@pytest.mark.new_processes
@pytest.mark.skipif(not hasattr(fsdp, "DataParallelMeshDims"), reason="this torch has no dp_mesh_dims")
def test_dp_mesh_dims_are_served(workers):
    workers(4, on_a_mesh, with_named_axes)


def with_a_norm_of_its_own(world):
    on_hosts_of(2)
    norms = []
    for settings in (None, EXACT):
        with Loop(settings, door="attach") as loop:
            loop.backward(0)
            squares = sum(each.grad.to_local().square().sum() for each in loop.model.parameters())
            dist.all_reduce(squares, group=loop.model.first.weight.device_mesh.get_group())
            norms.append(float(squares.sqrt()))
    return norms


def test_a_norm_that_the_program_sums_over_its_mesh_is_torchs(workers):
    for plain, ours in workers(4, with_a_norm_of_its_own):
        assert ours == pytest.approx(plain, rel=1e-5)


def resumed(world, settings, door):
    on_hosts_of(2)
    new = partial(
        Loop,
        settings,
        Habits(49, dtypes=(torch.bfloat16, torch.float32)),
        door,
        lambda model: torch.optim.AdamW(model.parameters()),
    )
    with new() as first:
        first.train(3)
        saved = copied([each.state_dict() for each in stateful(first)])
        straight = first.train(3, first=3).weights()
    with new() as second:
        for each, state in zip(stateful(second), saved, strict=True):
            each.load_state_dict(state)
        assert torch.equal(second.train(3, first=3).weights(), straight)
    with Loop(None, first.habits) as plain:
        plain.model.load_state_dict(saved[0])
    assert saved[0].keys() == plain.model.state_dict().keys()


def stateful(loop):
    return [loop.model, loop.optimizer, *([loop.exchange] if hasattr(loop, "exchange") else [])]


def copied(states):
    return torch.utils._pytree.tree_map_only(torch.Tensor, torch.clone, states)


@pytest.mark.parametrize(
    ("settings", "door"),
    [(QUANTIZED, "command"), ({"strategy": "ef21"}, "attach"), (QUANTIZED | {"bits": 2}, "attach")],
    ids=["quantized", "ef21", "2 bits"],
)
def test_a_resume_is_bitwise_and_plain_fsdp_loads_the_weights(workers, settings, door):
    workers(4, resumed, settings, door)
