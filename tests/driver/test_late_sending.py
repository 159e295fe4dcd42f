"""Where nccl sends, a delayed exchange is launched in portions during the next step. That changes no result."""

import copy

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.driver.roll_call import RollCall
from disttrain.strategies import delayed
from disttrain.worlds import torch_world
from tests.compression.small_stacks import small_stacks
from tests.integrations.fixed_sites import weights_of
from tests.integrations.sharded_loops import Loop, Model

DELAYED = {"strategy": "econtrol", "delay": 1, "delay_after": 2}


class WholeLoop(Loop):
    def __init__(self, world, settings):
        torch.manual_seed(0)
        self.model, self.rank = Model(), world.rank
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.02, momentum=0.5)
        ddp = DistributedDataParallel(self.model)
        with small_stacks(2**9):
            self.exchange = disttrain.attach(ddp, self.optimizer, pace="equal", **settings)

    def in_passes(self, step, passes):
        for number in range(passes):
            self.loss(step, slice(number, None, passes)).backward()


def as_with_nccl(patch):
    patch.setattr(delayed, "LEAST_ENTRIES", 1)
    patch.setattr(torch_world, "runs_inline", lambda lane: "gradients" in lane.name or "steps" in lane.name)


def train(loop, passes):
    """Returns the weights, and the share of a late step's bytes that each of its passes has sent."""
    loop.train(range(4), lambda loop, step: loop.in_passes(step, passes), clips=False)
    copy.deepcopy(loop.exchange.state_dict())  # which completes the exchange before the next step has begun it
    loop.train([4], lambda loop, step: loop.in_passes(step, passes), clips=False)
    before, sent = loop.sent, []
    hook = loop.model.register_forward_pre_hook(lambda *_: sent.append(loop.sent))
    loop.in_passes(5, passes)
    hook.remove()
    sent.append(loop.sent)
    loop.optimizer.step()
    shares = torch.tensor(sent).diff() / max(1, loop.sent - before)
    return weights_of(loop.exchange.finish()), shares.tolist()


def both_ways(world, kind, settings, passes):
    expected, _ = train(kind(world, settings), passes)
    with pytest.MonkeyPatch.context() as patch:
        as_with_nccl(patch)
        weights, shares = train(kind(world, settings), passes)
    assert torch.equal(weights, expected)
    return shares


CASES = {
    "groups": (4, WholeLoop, DELAYED | {"group_size": 2}),
    "alone": pytest.param(2, WholeLoop, DELAYED, marks=pytest.mark.slow),
    "sharded": pytest.param(4, Loop, DELAYED, marks=pytest.mark.slow),
}


@pytest.mark.parametrize(("size", "kind", "settings"), CASES.values(), ids=CASES)
def test_every_pass_sends_its_share_and_the_last_one_leaves_nothing(workers, size, kind, settings):
    for shares in workers(size, both_ways, kind, settings, 3):
        assert min(shares) > 0.1
        assert sum(shares) > 0.98  # the rest is the workers' status


def with_unequal_shares(world):
    with pytest.MonkeyPatch.context() as patch:
        as_with_nccl(patch)
        loop = WholeLoop(world, DELAYED | {"batch_size": 2 + 4 * world.rank})
        return train(loop, passes=1 + 2 * world.rank)


@pytest.mark.slow
def test_workers_with_unequal_shares_send_all_in_their_first_pass(workers):
    (weights, shares), (others, their_shares) = workers(2, with_unequal_shares)
    assert torch.equal(weights, others)
    assert min(shares[0], their_shares[0]) > 0.98


def evaluating_alone(world):
    with pytest.MonkeyPatch.context() as patch:
        as_with_nccl(patch)
        loop = WholeLoop(world, DELAYED)
        loop.train(range(4), clips=False)
        if world.rank == 0:
            loop.model.eval()
            loop.loss(0)
        launched = loop.exchange.attached.strategy._num_sent
        loop.exchange.finish()
    return launched


def test_an_evaluation_with_gradients_launches_nothing(workers):
    assert workers(2, evaluating_alone) == [0, 0]


def ending_early(world):
    """Returns the portions that were not launched when the roll was called at the end."""
    with pytest.MonkeyPatch.context() as patch:
        as_with_nccl(patch)
        loop = Loop(world, DELAYED)
        loop.train(range(4 + world.rank // 2), clips=False)
        unsent, strategy, start = [], loop.exchange.attached.strategy, RollCall._start

        def noting(*arguments):
            unsent.append(len(strategy._portions) - strategy._num_sent)
            return start(*arguments)

        patch.setattr(RollCall, "_start", noting)
        loop.exchange.finish()
    return unsent


def test_a_host_that_has_ended_launches_all_before_it_waits_for_the_others(workers):
    assert workers(4, ending_early)[0] == [0, 0]
