"""Hosts whose ranks are not consecutive train, send and resume as others do. Each letter is the host of one rank."""

import os
import re
import shutil
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.driver.balance.allocation import gradient_weights
from disttrain.integrations.choice import chosen
from disttrain.programs.trainers.sharded_trainers import mesh_inside_hosts
from disttrain.routes.account import RouteAccount
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.shard_exchange import exchange as shard_exchange
from disttrain.routes.shard_exchange.gradients import GradientBucket
from disttrain.training.checkpoint.state import TrainingState
from disttrain.worlds.hosts import Hosts
from tests.optim.sharded_modules import mesh_of
from tests.routes.full_shard.loops import EXACT, INPUTS, QUANTIZED, Habits, Loop, Model, on_hosts
from tests.sockets import bytes_leaving_the_host
from tests.training.host_runs import (
    EQUAL,
    RESUME,
    SHARDED,
    STOP,
    config as config,
    console,
    distance,
    in_turn,
    succeed,
    summary,
)


def on(names):
    """The variables are those of a launcher with two processes on each host."""
    rank = dist.get_rank()
    return on_hosts(names, LOCAL_RANK=str(names[:rank].count(names[rank])), LOCAL_WORLD_SIZE="2")


def place_in(names):
    """The rank that this process would have if each host's were consecutive."""
    return sorted(range(len(names)), key=names.__getitem__).index(dist.get_rank())


def train(model, optimizer, steps, seed):
    for step in steps:
        inputs = torch.randn(8, INPUTS, generator=torch.Generator().manual_seed(10 * step + seed))
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def weights_of(model):
    return torch.cat([shard_of(each).detach().flatten() for each in model.parameters()])


def replica(width=48):
    torch.manual_seed(0)
    model = DistributedDataParallel(Model(width))
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


@pytest.mark.parametrize(
    ("names", "size", "order"),
    [("aabb", 2, None), ("abab", 2, [0, 2, 1, 3]), ("abababab", 2, [0, 2, 1, 3, 4, 6, 5, 7]), ("abba", 2, None)],
)
def test_rounds_take_an_order_in_which_all_lanes_number_the_groups_alike(names, size, order):
    assert Hosts.of(names, 0).ranks_in_turn(size) == order


def test_unequal_batches_are_weighted_inside_the_groups_of_an_order():
    assert gradient_weights([1, 2, 3, 2], 2, [0, 2, 1, 3]) == [0.5, 1.0, 1.5, 1.0]


# --- whole models ------------------------------------------------------------------------------------------------------------


def in_rounds(world, names, settings):
    model, optimizer = replica(128)
    with on(names):
        exchange = disttrain.attach(model, optimizer, period=2, **settings)
        before = bytes_leaving_the_host(names)
        train(model, optimizer, range(6), place_in(names))
        exchange.finish()
    return exchange.attached.strategy.world.traffic.host_bytes, weights_of(model), bytes_leaving_the_host(names) - before


@pytest.mark.parametrize(
    "settings",
    [{"strategy": "diloco", "group_size": 2}, {"strategy": "gossip", "group_size": None}],
    ids=lambda each: each["strategy"],
)
def test_rounds_have_the_weights_and_the_bytes_of_consecutive_ranks(workers, settings):
    counted, weights, sent = workers(4, in_rounds, "aabb", settings)[0]
    for theirs in workers(4, in_rounds, "abab", settings):
        torch.testing.assert_close(theirs[1], weights)
        assert theirs[2] == pytest.approx(sent, rel=0.05)
        assert theirs[0] == pytest.approx(counted, rel=0.05)


def refusal_of_zero(world, sharers):
    model, _ = replica()
    groups = [dist.new_group(ranks) for ranks in sharers]
    [own] = [group for group, ranks in zip(groups, sharers, strict=True) if world.rank in ranks]
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, process_group=own, lr=0.01)
    try:
        with on("abab"):
            disttrain.attach(model, optimizer, "diloco", group_size=2).finish()
    except UserError as error:
        return str(error)
    return ""


def test_an_optimizer_may_be_sharded_only_among_the_workers_of_a_group(workers):
    assert workers(4, refusal_of_zero, [[0, 2], [1, 3]]) == [""] * 4
    assert all("needs the same gradients" in each for each in workers(4, refusal_of_zero, [[0, 1], [2, 3]]))


def resumed_on(world, saved_on, names, door, settings, saved_settings):
    """Returns the weights after four steps in one piece, and those of a run that has made the last two on other hosts."""

    def begin(names, settings):
        model, optimizer = replica()
        with on(names):
            if door == "hook":
                state = disttrain.CommHookState(model, **settings)
                model.register_comm_hook(state, disttrain.comm_hook)
                return model, optimizer, state
            return model, optimizer, disttrain.attach(model, optimizer, **settings)

    model, optimizer, exchange = begin(saved_on, settings | saved_settings)
    train(model, optimizer, range(2), world.rank)
    state, saved = exchange.state_dict(), {name: each.clone() for name, each in model.state_dict().items()}
    train(model, optimizer, range(2, 4), world.rank)
    again, optimizer, resumed = begin(names, settings)
    again.load_state_dict(saved)
    resumed.load_state_dict(state)
    train(again, optimizer, range(2, 4), world.rank)
    weights = weights_of(model), weights_of(again)
    for each in (exchange, resumed) if door == "attach" else ():
        each.finish()
    return weights


@pytest.mark.parametrize(
    ("saved_on", "names", "door", "settings", "saved_settings"),
    [
        ("abba", "abba", "attach", {"strategy": "ef21"}, {}),
        ("abba", "abab", "attach", {"strategy": "econtrol"}, {}),
        ("aabb", "abab", "hook", {"strategy": "ef21"}, {}),
        ("abab", "abab", "hook", {"strategy": "ef21"}, {"group_size": 1}),  # the groups that 0.5.0 had there
        ("aabb", "abab", "attach", {"strategy": "diloco", "group_size": 2, "period": 3}, {}),
    ],
)
def test_a_state_resumes_bitwise_wherever_the_ranks_are_now(workers, saved_on, names, door, settings, saved_settings):
    for straight, resumed in workers(4, resumed_on, saved_on, names, door, settings, saved_settings):
        assert torch.equal(straight, resumed)


# --- by config ---------------------------------------------------------------------------------------------------------------


def runs_on(names, *arguments):
    rank = int(os.environ["RANK"])
    os.environ |= {"LOCAL_RANK": str(names[:rank].count(names[rank])), "LOCAL_WORLD_SIZE": str(names.count(names[rank]))}
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    with patch("socket.gethostname", lambda: names[rank]):
        return in_turn(*arguments)


def restored_on(names, *arguments):
    """Returns the weights and the strategy's states right after the restore."""
    found, restore = {}, TrainingState.restore

    def restore_and_look(self, *given):
        reset = restore(self, *given)
        states = self._strategy.local | self._strategy.shared | {"weights": weights_of(self._module)}
        found.update({name: each.clone() for name, each in states.items()})
        return reset

    with patch.object(TrainingState, "restore", restore_and_look):
        succeed([runs_on(names, *arguments)])
    return found


@pytest.mark.parametrize(
    "settings", [("strategy={name: ef21}",), ("strategy={name: diloco, period: 3, group_size: 2}",)], ids=["ef21", "diloco"]
)
def test_a_checkpoint_resumes_bitwise_and_passes_to_other_workers_as_one_of_consecutive_ranks(
    launched, config, tmp_path, settings
):
    settings = (*settings, *EQUAL)
    succeed(launched(4, runs_on, "abab", config, tmp_path, [("straight", *settings), ("halves", *settings, STOP)]))
    for name in ("consecutive", "scattered"):
        shutil.copytree(tmp_path / "halves", tmp_path / name)
    saved = launched(4, restored_on, "aabb", config, tmp_path, [("halves", *settings, RESUME)])
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert "the groups keep the checkpoint's ranks" in console(tmp_path / "halves")
    consecutive = launched(6, restored_on, "aabbcc", config, tmp_path, [("consecutive", *settings, RESUME)])
    scattered = launched(6, restored_on, "abcabc", config, tmp_path, [("scattered", *settings, RESUME)])
    torch.testing.assert_close([scattered[rank] for rank in (0, 3, 1, 4, 2, 5)], consecutive)
    if "ef21" in settings[0]:  # the ranks 0 and 2 have saved the two parts of the mean estimate
        before, after = (torch.cat([each["mean_estimate.0"] for each in group], 1) for group in (saved[::2], consecutive[:2]))
        assert float(after.norm()) == pytest.approx(float(before.norm()), rel=1e-5)
    else:  # the third host begins with the first one's model
        torch.testing.assert_close(consecutive[0]["weights"], (2 * saved[0]["weights"] + saved[1]["weights"]) / 3)


def test_a_config_shards_inside_each_host(launched, config, tmp_path):
    for names in ("aabb", "abab"):
        succeed(launched(4, runs_on, names, config, tmp_path, [(names, "strategy={name: quantized}", SHARDED, *EQUAL)]))
    assert summary(tmp_path / "abab")["workers"] == 2
    assert distance(tmp_path / "aabb", tmp_path / "abab") == 0


# --- hybrid shards -----------------------------------------------------------------------------------------------------------


def on_a_hybrid_mesh(world, names, mesh_is_ours, settings):
    """Returns the shards, the bytes of three steps by the kernel and by the account, and its estimate for torch's."""
    with on(names):
        mesh = mesh_inside_hosts("cpu", "a test needs it") if mesh_is_ours else mesh_of(2, 2)
        torch.manual_seed(0)
        model = Model(128)
        for part in (*model.blocks, model):
            fully_shard(part, mesh=mesh)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        account = RouteAccount("any")
        if settings is not None:
            others = {key: value for key, value in settings.items() if key != "strategy"}
            route = route_for(model, RouteSetup(chosen(settings["strategy"], others), account.traffic))
            account.add(route)
        seed = place_in(names) if mesh_is_ours else world.rank
        train(model, optimizer, range(2), seed)
        before, counted = bytes_leaving_the_host(names), account.traffic.host_bytes
        estimated = account.baseline.num_bytes
        with account.counting():
            train(model, optimizer, range(2, 5), seed)
        sent = bytes_leaving_the_host(names) - before
        if settings is not None:
            route.close()
    return weights_of(model), sent, account.traffic.host_bytes - counted, account.baseline.num_bytes - estimated


@pytest.mark.parametrize("names", ["abab", "abba"])
def test_a_trainer_shards_inside_each_host(workers, names):
    weights, sent, *_ = workers(4, on_a_hybrid_mesh, "aabb", True, QUANTIZED)[0]
    theirs = workers(4, on_a_hybrid_mesh, names, True, QUANTIZED)[0]
    assert torch.equal(theirs[0], weights)
    assert theirs[1:3] == pytest.approx((sent, sent), rel=0.1)


def test_rows_of_a_programs_mesh_that_span_hosts_are_full_shards(workers):
    plain, exact, quantized = (workers(4, on_a_hybrid_mesh, "abab", False, each) for each in (None, EXACT, QUANTIZED))
    for expected, ours in zip(plain, exact, strict=True):
        torch.testing.assert_close(ours[0], expected[0])
    assert torch.equal(quantized[0][0], quantized[2][0])  # the replicas of a shard
    assert quantized[0][1] < plain[0][1] / 4
    assert quantized[0][2] == pytest.approx(quantized[0][1], rel=0.1)
    assert quantized[0][3] == pytest.approx(plain[0][1], rel=0.1)


# --- a full shard of 0.5.0 ---------------------------------------------------------------------------------------------------


def delivered(loop, factor):
    """Returns this process's gradients, if the loss is always the same times ``factor``."""
    loop.optimizer.zero_grad()
    (factor * loop.loss(0)).backward()
    return torch.cat([shard_of(each.grad).flatten() for each in loop.model.parameters()])


def after_a_state_of_0_5(world, names, feedback, saved_size):
    """Returns the errors of what arrives after one saved pass, relative to the gradient: without its state, and with it."""
    habits = Habits(width=64)
    settings = {"strategy": "compressed", "compressor": {"name": "row_column", "bits": 3}, "feedback": feedback}
    exact = delivered(Loop(None, habits), 1)
    in_its_tiles = partial(GradientBucket, fits_shards=False)
    in_its_groups = settings | {"group_size": saved_size}  # of consecutive ranks
    with on("aabb"), patch.object(shard_exchange, "GradientBucket", in_its_tiles), Loop(in_its_groups, habits) as loop:
        first = delivered(loop, 1)
        state = {re.sub(" for ", " of ", name): each.clone() for name, each in loop.route.process_state().items()}
    errors = []
    for saved in ({}, state):
        with on(names), Loop(settings, habits) as loop:
            loop.route.restore_process_state(saved)
            if feedback["name"] == "ef21":  # the estimates go on from the saved ones
                arrived = delivered(loop, 1)
            else:  # the saved errors arrive
                arrived = first + sum(delivered(loop, 0) for _ in range(3))
        errors.append(float((arrived - exact).norm() / exact.norm()))
    return errors


@pytest.mark.parametrize(
    ("names", "feedback", "saved_size"),
    [("abab", {"name": "ef14", "decay": 1.0}, 1), ("abba", {"name": "ef14", "decay": 1.0}, 2), ("abab", {"name": "ef21"}, 1)],
)
def test_a_full_shard_keeps_the_error_feedback_that_0_5_has_saved_in_other_groups(workers, names, feedback, saved_size):
    for anew, kept in workers(4, after_a_state_of_0_5, names, feedback, saved_size):
        assert kept < anew / (2 if feedback["name"] == "ef21" else 20)
