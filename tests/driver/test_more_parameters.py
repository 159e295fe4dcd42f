"""Parameters that are trained from a later step on, or that the module does not have, end as one model too."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.errors import UserError
from disttrain.optim import MuonConfig
from tests.driver.loops import adamw, all_equal, attached, batch, flat, loss, results_of, slow_after, small_model, started, train


def clipped(model, optimizer, steps, loss=loss):
    """The script clips before the step. That gives each worker its own factor, unless all gradients are averaged by then."""
    for step in steps:
        loss(model, step).backward()
        nn.utils.clip_grad_norm_([p for group in optimizer.param_groups for p in group["params"]], 0.1)
        optimizer.step()
        optimizer.zero_grad()


def unfrozen(name, frozen_first):
    """The first layer is trained from step 6 on. DDP knows it unless it was ``frozen_first``."""
    module = small_model()
    module[0].requires_grad_(not frozen_first)
    model = DistributedDataParallel(module, find_unused_parameters=True)
    optimizer, start = adamw(module.parameters()), flat(module[0])
    module[0].requires_grad_(False)
    exchange = name and attached(model, optimizer, name)
    clipped(model, optimizer, range(6))
    module[0].requires_grad_(True)
    clipped(model, optimizer, range(6, 15))
    if exchange:
        exchange.finish()
    return flat(module), float((flat(module[0]) - start).norm())


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.adapters = small_model(), nn.ModuleList()

    def forward(self, x):
        return self.base(x) + sum(adapter(x) for adapter in self.adapters)


def second_adapter(name):
    """An adapter with other first weights on each worker is added to the module, and as a group to the optimizer."""
    model = DistributedDataParallel(Adapted())
    optimizer = adamw(model.parameters())
    exchange = attached(model, optimizer, name)
    train(model, optimizer, range(6))
    torch.manual_seed(dist.get_rank())
    model.module.adapters.append(nn.Linear(8, 4))
    start = flat(model.module.adapters)
    optimizer.add_param_group({"params": model.module.adapters.parameters()})
    train(model, optimizer, range(6, 15))
    exchange.finish()
    return flat(model), float((flat(model.module.adapters) - start).norm())


def unfrozen_under_muon(name):
    """Muon's momentum is pulled when an exchange lands, also where a matrix has none yet."""
    module = small_model()
    optimizer, start = MuonConfig().build(module), flat(module[0])
    module[0].requires_grad_(False)
    exchange = attached(module, optimizer, name)
    train(module, optimizer, range(7))
    module[0].requires_grad_(True)
    train(module, optimizer, range(7, 15))
    return flat(exchange.finish()), float((flat(module[0]) - start).norm())


def outside_the_module(name):
    """A scale of the outputs that only the optimizer holds."""
    model, scale = DistributedDataParallel(small_model()), nn.Parameter(torch.ones(()))
    optimizer = adamw([*model.parameters(), scale])
    exchange = attached(model, optimizer, name)
    clipped(model, optimizer, range(9), lambda model, step: (scale * model(batch(step)[0]) - batch(step)[1]).square().mean())
    exchange.finish()
    return torch.cat([flat(model), scale.detach()[None]]), abs(scale.item() - 1)


def resumed_after_unfreezing(name):
    def begin():
        module = small_model()
        module[0].requires_grad_(False)
        model = DistributedDataParallel(module)
        optimizer = adamw(module.parameters())
        return model, optimizer, attached(model, optimizer, name)

    model, optimizer, exchange = begin()
    train(model, optimizer, range(3))
    model.module[0].requires_grad_(True)
    train(model, optimizer, range(3, 9))
    saved, again = copy.deepcopy([model.state_dict(), optimizer.state_dict(), exchange.state_dict()]), begin()
    for each, state in zip(again, saved, strict=True):
        each.load_state_dict(state)
    for each in ((model, optimizer, exchange), again):
        train(*each[:2], range(9, 14))
        each[2].finish()
    return flat(model), flat(again[0])


NAMES = ["ddp", "ddp_cast", "compressed", "dpsgd", "gradient_tracking"]
CASES = [
    (unfrozen, "thin_link", False),
    (second_adapter, "thin_link"),
    (outside_the_module, "ddp"),
    (unfrozen, "thin_link", True),
    (unfrozen_under_muon, "thin_link"),
    *((unfrozen, name, frozen_first) for name in NAMES for frozen_first in (False, True)),
    *((second_adapter, name) for name in ("ddp", "compressed", "choco")),
    *((outside_the_module, name) for name in ("compressed", "co2", "noloco")),
]
results = results_of(2)


@pytest.mark.parametrize(("script", "arguments"), slow_after(3, [(script, rest) for script, *rest in CASES]))
def test_workers_end_with_one_model(results, script, arguments):
    found = results(script, *arguments)
    assert all_equal(weights for weights, _ in found)
    assert found[0][1] > 0.01, "the new parameters have learned"


@pytest.mark.parametrize("frozen_first", [False, True])
@pytest.mark.slow
def test_ddp_is_torchs_also_where_torchs_does_not_know_the_layer(results, frozen_first):
    assert torch.equal(results(unfrozen, "ddp", frozen_first)[0][0], results(unfrozen, None, False)[0][0])


@pytest.mark.parametrize("name", ["compressed", "thin_link"])
@pytest.mark.slow
def test_a_loop_resumes_bitwise_after_unfreezing(results, name):
    assert all_equal(weights for both in results(resumed_after_unfreezing, name) for weights in both)


def unfreezes_alone(world):
    module = small_model()
    module[0].requires_grad_(False)
    optimizer = adamw(module.parameters())
    exchange = attached(module, optimizer, "thin_link")
    module[0].requires_grad_(world.rank == 1)
    with pytest.raises(UserError) as error:  # noqa: PT012 - one worker finds out in its step, the other at its end
        train(module, optimizer, range(2))
        exchange.finish()
    return str(error.value)


def test_unfreezing_on_one_worker_is_refused_on_all(workers):
    for message in workers(2, unfreezes_alone):
        assert "worker 1 trains more parameters from step 1 on, and worker 0 does not" in message


def gradual(directory, name, *overrides):
    """A script that adds a group in step 5, under the config's schedule."""
    run = started(directory, f"run.directory={directory / name}", "strategy.name=thin_link", "schedule.name=cosine", *overrides)
    module = small_model()
    module[0].requires_grad_(False)
    model, optimizer = run.prepare(module, adamw(module[2].parameters()))
    for _ in run.shard(range(64)):
        if run.step == 5:
            optimizer.add_param_group({"params": module[0].requires_grad_(True).parameters(), "lr": 3e-3})
        train(model, optimizer, [run.step])
        run.record(loss=0.0)
    return flat(run.finish()), optimizer.param_groups[-1]["lr"]


@pytest.mark.slow
def test_a_run_resumes_bitwise_after_a_group_was_added(launched, tmp_path):
    straight = launched(2, gradual, tmp_path, "straight")
    launched(2, gradual, tmp_path, "halves", "training.stop_after=11")
    resumed = launched(2, gradual, tmp_path, "halves", "training.resume=auto")
    assert all_equal(weights for weights, _ in straight + resumed)
    assert resumed[0][1] == straight[0][1] == pytest.approx(3e-4, rel=0.1)
