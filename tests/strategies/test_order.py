"""All workers start the messages of a step in one order, over all lanes together. GPUs with nccl would otherwise wait for ever.

Messages that may be late travel by gloo, which needs that order on each lane only.
"""

from itertools import combinations

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from disttrain.driver.attachment import attach
from disttrain.strategies import strategies
from disttrain.worlds import TorchWorld, torch_world

OURS = [name for name in strategies.names() if strategies[name].__module__.startswith("disttrain.")]
SMALL_BUCKETS = 0.002  # MB: several for this model


def messages(world, steps, cases):
    """The messages of each training: those that every step needs, and the others by lane."""
    in_step, others, of_a_step = [], {}, {"world"}
    call, lane, start_mean_ = TorchWorld._call, TorchWorld.lane, TorchWorld.start_mean_

    def log(place, what, x):
        name = place.name.removeprefix("lane ").strip("'")
        (in_step if name in of_a_step else others.setdefault(name, [])).append((name, what, x.numel()))

    def logged_call(self, name, x, wire_bytes, primitive):
        return call(self, name, x, wire_bytes, lambda x: (log(self, name, x), primitive(x))[1])

    def logged_lane(self, name, ranks=None, in_step=False):
        of_a_step.update([name] if in_step else [])
        return lane(self, name, ranks, in_step)

    TorchWorld._call, TorchWorld.lane = logged_call, logged_lane
    TorchWorld.start_mean_ = lambda self, x: (log(self, "all-reduce", x), start_mean_(self, x))[1]
    torch_world.runs_inline = lambda lane: lane.name.removeprefix("lane ").strip("'") in of_a_step  # as with nccl
    logs = []
    for strategy, settings in cases:
        train(world, steps, strategies[strategy](**settings).build())
        logs.append((list(in_step), dict(others)))
        in_step.clear(), others.clear()
    return logs


def train(world, steps, runs):
    torch.manual_seed(0)
    module = nn.Sequential(*[nn.Sequential(nn.Linear(16, 16), nn.ReLU()) for _ in range(6)])
    runs.context.total_steps = steps
    ddp = DistributedDataParallel(module, bucket_cap_mb=SMALL_BUCKETS) if runs.reduces_gradients else module
    attached = attach(ddp, runs, world)
    optimizer = torch.optim.SGD(module.parameters(), lr=1e-3)
    attached.register_optimizer(optimizer)
    attached.balancer.begin("equal")
    attached.status.start_logging(10, steps, 0)
    for step in range(1, steps + 1):
        loss = attached.model(torch.randn(8, 16)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        attached.status.count(float(loss.detach()))
        attached.status.end_step(step)
    attached.finish()


def check(everybodys):
    for logs in zip(*everybodys, strict=True):
        assert any(in_step or others for in_step, others in logs)
        for (one, its), (other, theirs) in combinations(logs, 2):
            shared = {name for name, *_ in one} & {name for name, *_ in other}
            assert [each for each in one if each[0] in shared] == [each for each in other if each[0] in shared]
            assert all(its[name] == theirs[name] for name in its.keys() & theirs.keys())


EVERY = [(name, {}) for name in OURS if name not in ("auto", "local", "one_byte")] + [("thin_link", {"fragments": 4})]
GROUPS = [(name, {"group_size": 2}) for name in ("co2", "diloco", "dpsgd", "thin_link")]


def test_two_workers(workers):
    check(workers(2, messages, 18, EVERY))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "cases"), [(2, EVERY), (4, EVERY + GROUPS)], ids=["2", "4"])
def test_many_steps(workers, size, cases):
    check(workers(size, messages, 60, cases, timeout=600))
