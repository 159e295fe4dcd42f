"""A strategy replaces the all-reduce of a hybrid mesh without an optimizer, in every way in which a loop may call FSDP."""

from contextlib import ExitStack, closing, contextmanager

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint

import disttrain
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.hybrid.route import start_replicas_alike
from disttrain.routes.switching import SwitchableFSDP
from disttrain.strategies import DDPCastConfig, EControlConfig
from disttrain.worlds.process.sharding import hybrid_mesh

CPU = torch.device("cpu")


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(64, 64) for _ in range(3))

    def forward(self, x, loop="plain"):
        for block in self.blocks[: 2 if loop == "unused" else 3]:
            x = checkpoint(block, x, use_reentrant=True) if loop == "reentrant" else block(x)
        return x


def sharded(seed=0, host_size=2):
    torch.manual_seed(seed)
    model, mesh = Net(), hybrid_mesh(CPU, host_size)
    for each in (*model.blocks, model):
        fully_shard(each, mesh=mesh)
    return model


def batch(world, step):
    return torch.randn(8, 64, generator=torch.Generator().manual_seed(100 * step + world.rank)).requires_grad_()


def gradients_of(world, model, loop):
    for step in range(2):
        model.zero_grad()
        if loop in ("two passes", "one sync"):
            model.set_requires_gradient_sync(loop == "two passes")
            model(batch(world, 9)).square().mean().backward()
            model.set_requires_gradient_sync(True)
        only_a_part = loop == "a part" and step
        (model.blocks[0](batch(world, step)) if only_a_part else model(batch(world, step), loop)).square().mean().backward()
    return {name: None if each.grad is None else each.grad.to_local() for name, each in model.named_parameters()}


def beside_torch(world):
    for loop in ("plain", "two passes", "one sync", "unused", "reentrant", "a part"):
        model = sharded()
        with ExitStack() as undo:
            strategy = undo.enter_context(closing(route_for(model, RouteSetup(DDPCastConfig(dtype="fp16"))))).strategy
            ours = gradients_of(world, model, loop)
        torch.testing.assert_close(ours, gradients_of(world, sharded(), loop), rtol=2e-3, atol=2e-5, msg=loop)
        assert strategy.world.traffic.payload_bytes > 2 * 64 * 64


def test_the_gradients_are_those_of_torchs_hybrid_sharding(workers):
    workers(4, beside_torch)


def through_both_doors(world):
    weights = []
    for door in ("hook", "attach"):
        model = sharded(seed=world.rank // 2 if door == "hook" else 0)
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        with ExitStack() as undo:
            if door == "hook":
                start_replicas_alike(model)
                undo.callback(route_for(model, RouteSetup(EControlConfig())).close)
            else:
                undo.callback(disttrain.attach(model, optimizer, "econtrol").finish)
            for step in range(4):
                model(batch(world, step)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        weights.append({name: each.full_tensor() for name, each in model.state_dict().items()})
    return weights


def test_replicas_that_were_seeded_differently_end_with_the_weights_of_attach(workers):
    results = workers(4, through_both_doors)
    for by_hook, _ in results:
        torch.testing.assert_close(by_hook, results[0][1], rtol=0, atol=0)


def on_one_mesh(world):
    model = sharded(host_size=2)
    switchable = SwitchableFSDP(model, lambda _: None)
    exact = gradients_of(world, model, "plain")
    num_collectives = model.blocks[0].weight.device_mesh.get_group(0)._get_sequence_number_for_group
    in_pauses = []

    @contextmanager
    def pause():
        before = num_collectives()
        yield
        in_pauses.append(num_collectives() - before)

    with ExitStack() as undo:
        switchable.exchange_untimed(pause, undo)
        torch.testing.assert_close(gradients_of(world, model, "plain"), exact, rtol=0, atol=0)
        in_pauses.clear()
        before = num_collectives()
        model(torch.ones(2, 64)).sum().backward()
        assert num_collectives() - before == sum(in_pauses) > 0
    model.zero_grad()
    in_pauses.clear()
    torch.testing.assert_close(gradients_of(world, model, "plain"), exact, rtol=0, atol=0)
    assert not in_pauses


def test_on_one_mesh_a_trial_pauses_its_clock_for_every_collective(workers):
    workers(2, on_one_mesh)
