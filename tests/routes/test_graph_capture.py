"""A pass or a step that is recorded as a CUDA graph is refused wherever its replays would leave disttrain out."""

from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.optim import COSMOS, COSMOSConfig
from disttrain.programs.unedited.trial import ProgramTrial
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from disttrain.strategies import QuantizedConfig
from disttrain.worlds.process.sharding import hybrid_mesh
from tests.programs.unedited.other_optimizers import other_optimizer
from tests.routes.full_shard.loops import QUANTIZED, Loop, on_hosts_of

CURE = "disable_accelerator_graphs"


@contextmanager
def capturing():
    with (
        patch.object(torch.cuda, "is_initialized", lambda: True),
        patch.object(torch.cuda, "is_current_stream_capturing", lambda: True),
    ):
        yield


def refuses_after_a_warm_up(make_a_pass):
    make_a_pass()
    with capturing(), pytest.raises(UserError, match=CURE):
        make_a_pass()


def under_ddp(world):
    model = DistributedDataParallel(nn.Linear(64, 64))
    model.register_comm_hook(disttrain.CommHookState(model, "quantized"), disttrain.comm_hook)
    refuses_after_a_warm_up(lambda: model(torch.ones(2, 64)).sum().backward())


def on_a_hybrid_mesh(world):
    model = fully_shard(nn.Linear(64, 64), mesh=hybrid_mesh(torch.device("cpu"), 1))
    with ExitStack() as undo:
        undo.callback(route_for(model, RouteSetup(QuantizedConfig())).close)
        refuses_after_a_warm_up(lambda: model(torch.ones(2, 64)).sum().backward())


def over_all_hosts(world):
    on_hosts_of(1)
    with Loop(QUANTIZED) as loop:
        refuses_after_a_warm_up(lambda: loop.step(0))


def in_a_trial(world):
    trial = ProgramTrial(Path("results"), Path("ended"))
    refuses_after_a_warm_up(lambda: trial.before_pass(nn.Linear(2, 2)))


@pytest.mark.parametrize("case", [under_ddp, on_a_hybrid_mesh, over_all_hosts, in_a_trial])
def test_a_captured_pass_is_refused_with_its_cure(workers, case):
    workers(2, case)


def refuses_a_step(model, optimizer, who):
    model(torch.ones(2, 8)).sum().backward()
    optimizer.step()
    before = [each.detach().clone() for each in model.parameters()]
    with capturing(), pytest.raises(UserError, match=f"step as a CUDA graph, and {who} cannot"):
        optimizer.step()
    assert all(map(torch.equal, before, model.parameters()))


def test_a_captured_step_is_refused_inside_adamw_unless_that_has_no_matrix_of_ours():
    model = nn.Linear(8, 8)
    with other_optimizer(COSMOSConfig(), model):
        refuses_a_step(model, torch.optim.AdamW([model.weight]), "cosmos")
        of_the_bias = torch.optim.SGD([model.bias])
        of_the_bias.step()
        with capturing():
            of_the_bias.step()


def test_a_captured_step_of_our_own_optimizer_is_refused(monkeypatch):
    monkeypatch.setattr("sys.excepthook", None)
    model = nn.Linear(8, 8, bias=False)
    refuses_a_step(model, COSMOS(model.parameters()), "COSMOS")


def in_rounds(world):
    model = DistributedDataParallel(nn.Linear(8, 8))
    optimizer = torch.optim.SGD(model.parameters())
    exchange = disttrain.attach(model, optimizer, "local_sgd", steps=4, period=2)
    refuses_a_step(model, optimizer, "the strategy")
    exchange.finish()


def test_a_captured_step_is_refused_where_a_strategy_works_in_it(workers):
    workers(2, in_rounds)
