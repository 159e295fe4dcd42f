"""Drawn loops of sharded workers under rounds end with one model, which keeps what the loop has kept."""

import copy
import tempfile
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from hypothesis import HealthCheck, Phase, example, given, settings, strategies as st
from torch import nn
from torch.optim.swa_utils import AveragedModel

import disttrain
from disttrain.core.dtensors import gathered, shard_of
from tests.driver.lookahead import Lookahead
from tests.driver.loops import all_equal, results_of
from tests.integrations.fixed_sites import weights_of
from tests.optim.sharded_modules import mesh_of

STEPS, WIDTH, BOUND = 10, 9, 0.2
STRATEGIES = {"co2": {"period": 4}, "diloco": {"period": 4}, "thin_link": {"period": 4}, "dpsgd": {}}


class Loop(NamedTuple):
    writes: str | None = None
    codebook: str | None = None
    """How the model changes its buffers."""
    looks_ahead: bool = False
    has_an_average: bool = False
    renews_in: int | None = None
    """The step from which a new optimizer trains all parameters."""
    saves_in: int | None = None
    """The step before which the loop saves a distributed checkpoint and its state, and loads both again."""
    knows_its_steps: bool = True


loops = st.builds(
    Loop,
    writes=st.sampled_from([None, "clamp", "mask", "mask in one process"]),
    codebook=st.sampled_from([None, "in place", "assigned", "in one process"]),
    looks_ahead=st.booleans(),
    has_an_average=st.booleans(),
    renews_in=st.sampled_from([None, 3, 4]),
    saves_in=st.sampled_from([None, 2, 5, 8]),
    knows_its_steps=st.booleans(),
)


class Model(nn.Module):
    def __init__(self, codebook):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.register_buffer("code", torch.zeros(WIDTH))
        self.codebook = codebook

    def forward(self, x):
        if self.codebook == "assigned":
            self.code = self.code.lerp(x.mean(0), 0.5)
        elif self.codebook == "in place" or (self.codebook and dist.get_rank() == 3):
            self.code.lerp_(x.mean(0), 0.5)
        return self.head(self.body(x - self.code).tanh())


def shard(model, mesh):
    from torch.distributed.fsdp import fully_shard

    fully_shard(model.body, mesh=mesh)
    fully_shard(model, mesh=mesh)


def optimizer_of(model, loop):
    return Lookahead(model.parameters()) if loop.looks_ahead else torch.optim.AdamW(model.parameters(), 3e-2)


def write(model, how):
    """The last process of each host holds the last row."""
    if how == "clamp":
        shard_of(model.head.weight).clamp_(-BOUND, BOUND)
    elif how == "mask" or (how and dist.get_rank() % 2):
        shard_of(model.body.weight)[-1] = 0


def save_and_load(model, exchange, folder):
    """Returns this worker's weights and those in the checkpoint."""
    own, state = weights_of(model), copy.deepcopy(exchange.state_dict())
    checkpoint.save(model.state_dict(), checkpoint_id=folder)
    checkpoint.load(loaded := model.state_dict(), checkpoint_id=folder)
    model.load_state_dict(loaded)
    saved = weights_of(model)
    exchange.load_state_dict(state)
    assert torch.equal(weights_of(model), own)
    return own, saved


def trained(loop, strategy, folder):
    model = Model(loop.codebook)
    average = AveragedModel(model) if loop.has_an_average else None
    mesh = mesh_of(2, 2)
    for each in (model, average.module) if average else (model,):
        shard(each, mesh)
    optimizer = optimizer_of(model, loop)
    steps = STEPS if loop.knows_its_steps else None
    exchange = disttrain.attach(model, optimizer, strategy, steps=steps, **STRATEGIES[strategy])
    found = {"codes": []}
    for step in range(STEPS):
        if step == loop.renews_in:
            optimizer = optimizer_of(model, loop)
        if step == loop.saves_in:
            found["own"], found["in the checkpoint"] = save_and_load(model, exchange, folder)
        x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))
        (model(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        write(model, loop.writes)
        if average:
            average.update_parameters(model)
        found["codes"].append(model.code.clone())
    found["after the last step"] = weights_of(model)
    exchange.finish()
    slow = [gathered(state["slow"]).flatten() for state in optimizer.state.values() if "slow" in state]
    return found | {
        "weights": weights_of(model),
        "copies": torch.cat([model.code, *slow, *([weights_of(average)] if average else [])]),
        "largest": float(gathered(model.head.weight.detach()).abs().max()),
        "pruned": float(gathered(model.body.weight.detach())[-1].abs().max()),
        "steps": exchange.step,
    }


results = results_of(4)


@pytest.mark.slow
@settings(max_examples=40, suppress_health_check=list(HealthCheck), phases=[Phase.explicit, Phase.generate])
@given(loop=loops, strategy=st.sampled_from(sorted(STRATEGIES)))
@example(loop=Loop("mask in one process", "assigned", True, True, 3, 5, False), strategy="diloco")
@example(loop=Loop("clamp", "in one process", False, True, 4, 8), strategy="co2")
def test_a_sharded_loop_ends_with_one_model_that_keeps_its_bounds_and_masks(results, tmp_path, loop, strategy):
    everybody = results(trained, loop, strategy, tempfile.mkdtemp(dir=tmp_path))
    for name in ("weights", "copies"):
        assert all_equal(each[name] for each in everybody), name
    if loop.codebook:
        in_steps = list(zip(*(each["codes"] for each in everybody), strict=True))[3:-1]
        assert any(all_equal(codes) and codes[0].any() for codes in in_steps), "no round has merged the buffers"
    for each in everybody:
        assert each["steps"] == STEPS
        assert not loop.knows_its_steps or torch.equal(each["after the last step"], each["weights"])
        assert loop.saves_in is None or torch.equal(each["in the checkpoint"], everybody[0]["own"])
        assert loop.writes != "clamp" or each["largest"] <= torch.tensor(BOUND)
        assert loop.writes in (None, "clamp") or each["pruned"] == 0
