"""Every cell of the manual's table of strategies: the run equals the simulation, or is refused. All have recorded gradients."""

import json

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.hub.private.owner import invite
from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.store.joining import new_line
from disttrain.integrations import attach as attaching
from disttrain.simulation.coordinated_world import CoordinatedWorld, RoundOutcome
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import strategies
from disttrain.strategies.roles import ForwardOnly
from disttrain.worlds import StackedWorld
from docs.write_compatibility import PAGE
from tests.compression.small_stacks import without_tiles
from tests.hub.private.conftest import study as study
from tests.hub.private.sites import coordinator as coordinator, started
from tests.integrations.fixed_sites import UNEQUAL, sharded, site_and_mesh, weights_of
from tests.training.host_runs import in_turn, succeed
from tests.training.small_run import write_config

STEPS = 18
_LINES = next(each for each in PAGE.read_text().split("\n\n") if each.startswith("| strategy |")).splitlines()
_HEAD, _, *_ROWS = (line.replace("`", "").strip("| ").split(" | ") for line in _LINES)
TABLE = {name: dict(zip(_HEAD[1:], cells, strict=True)) for name, *cells in _ROWS}
LAYERS = ("ddp", "ef21", "econtrol", "co2", "gossip")
"""CI runs these rows whole. COSMOS trains under ddp, and FedAMD has no row."""
OTHERS_IN_CI = {("compressed", "--elastic"), ("compressed", "sharded"), ("dpsgd", "sharded"), ("one_byte", "sharded")}
AUTO = {"link": "100mbit", "step_time": "30s", "waits": True, "adapts": False}
WITHOUT_A_CLOCK = {"auto": AUTO, "co2": {"keeps_progress": True, "fits_link": False}}
TESTED = []


def cells(column):
    TESTED.append(column)
    marks = {name: () if name in LAYERS or (name, column) in OTHERS_IN_CI else pytest.mark.slow for name in TABLE}
    return pytest.mark.parametrize(
        ("name", "works"), [pytest.param(name, row[column] == "yes", marks=marks[name], id=name) for name, row in TABLE.items()]
    )


class Recorded(nn.Module):
    """Its gradient depends on the worker and the step alone."""

    def __init__(self):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.layers = nn.ParameterList(torch.randn(shape, generator=generator) for shape in ((6, 5), (7,), (4, 9)))

    def forward(self, worker, step):
        return loss_of(self.layers, worker, step)


def gradients_of(parameters, worker, step):
    generator = torch.Generator().manual_seed(100 * worker + step)
    return [torch.randn(each.shape, generator=generator) for each in parameters]


def loss_of(parameters, worker, step):
    return sum((each * gradient).sum() for each, gradient in zip(parameters, gradients_of(parameters, worker, step), strict=True))


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=2**-6)


def settings_of(name, **more):
    rounds = {"period": 4} if "period" in strategies[name].model_fields else {}
    return rounds | WITHOUT_A_CLOCK.get(name, {}) | more


def simulated(name, world, may_average_gradients=True, **settings):
    strategy, replicas = attaching.chosen(name, settings_of(name, **settings)).build(), Replicas(Recorded(), len(world.ids))
    strategy.context.total_steps, strategy.context.may_average_gradients = STEPS, may_average_gradients
    engine, layout = Engine(replicas, strategy, world, sgd), replicas.layout
    rows = [[each for _, each in layout.named(row)] for row in replicas.x]
    with torch.no_grad():
        for step in range(STEPS):
            gradients = torch.zeros_like(replicas.x)
            if isinstance(strategy, ForwardOnly):
                strategy.probe(lambda step=step: torch.stack([loss_of(row, worker, step) for worker, row in enumerate(rows)]))
            for worker, row in () if isinstance(strategy, ForwardOnly) else enumerate(rows):
                for param, gradient in zip(layout.params, gradients_of(row, worker, step), strict=True):
                    param.of(gradients[worker]).copy_(gradient)
            engine.step(gradients)
        return torch.cat([each.flatten() for _, each in layout.named(strategy.finish()[0])])


class Loop:
    def __init__(self, model, worker, name, attach=None, **settings):
        self.model, self.worker, self.optimizer = model, worker, sgd(model)
        options = settings_of(name, **settings) | (attach or {})
        self.exchange = disttrain.attach(model, self.optimizer, name, steps=STEPS, pace="equal", **options)

    def result(self):
        while (step := self.exchange.step) < STEPS:
            if isinstance(self.exchange.attached.strategy, ForwardOnly):
                self.optimizer.step(lambda step=step: self.model(self.worker, step))
            else:
                self.model(self.worker, step).backward()
                self.optimizer.step()
                self.optimizer.zero_grad()
        return weights_of(self.exchange.finish())


def under_torchrun(world, name, settings):
    return Loop(DistributedDataParallel(Recorded()), dist.get_rank(), name, **settings).result()


def in_shards(world, name):
    site, mesh = site_and_mesh(UNEQUAL)
    return Loop(sharded(Recorded(), mesh), site, name).result()


def as_sites(name, line_of):
    loops = []
    for number in range(2):
        loops.append(Loop(Recorded(), number, name, {"join": line_of(f"site{number}"), "site_name": f"site{number}"}))
        if not number:
            loops[0].exchange.training.membership.site.start()
    return [each.result(120) for each in [started(loop.result) for loop in loops]]


@pytest.fixture
def one_byte_too(monkeypatch):
    """Only attach() refuses one_byte, for its learning rates; these loops have a constant one."""
    monkeypatch.setattr("disttrain.elastic_runs.sites.joining.OneByteConfig", type("Nothing", (), {}))


@cells("own loop")
def test_own_loop(workers, name, works):
    assert works
    torch.testing.assert_close(workers(2, under_torchrun, name, {})[0], simulated(name, StackedWorld(2)))


@cells("compressor")
def test_compressor(workers, name, works):
    check_setting(workers, 2, name, works, compressor={"name": "int8"})


@cells("groups")
def test_groups(workers, name, works):
    check_setting(workers, 4, name, works, group_size=2)


def check_setting(workers, size, name, works, **setting):
    if not works:
        with pytest.raises(UserError, match=next(iter(setting))):
            Loop(Recorded(), 0, name, **setting)
        return
    torch.testing.assert_close(workers(size, under_torchrun, name, setting)[0], simulated(name, StackedWorld(size), **setting))


@cells("sharded")
def test_sharded(workers, name, works):
    """A site of two processes and one of a single one."""
    assert works
    everybody = workers(3, in_shards, name)
    with without_tiles():
        expected = simulated(name, StackedWorld(2), may_average_gradients=False)
    for weights in everybody[: 1 if name == "local" else None]:  # under local, each site keeps its own
        assert torch.equal(weights, expected)


@cells("--elastic")
@pytest.mark.usefixtures("one_byte_too")
def test_elastic(study, name, works):
    line = new_line(study.hub.address)
    study.open(line).create("terms", RunTerms(least=2).encode())
    if not works:
        with pytest.raises(UserError, match="needs the same workers from beginning to end"):
            Loop(Recorded(), 0, name, {"join": line.text()})
        return
    world = (
        CoordinatedWorld([0, 1], 1, lambda _: RoundOutcome([0, 1])) if name == "auto" else StackedWorld(2)
    )  # it chooses by the world
    with without_tiles():
        expected = simulated(name, world)
    for weights in as_sites(name, lambda _: line.text()):
        torch.testing.assert_close(weights, expected)


@cells("private")
@pytest.mark.parametrize("study", [2], indirect=True)
@pytest.mark.usefixtures("one_byte_too")
def test_private(study, request, name, works):
    if not works:
        with pytest.raises(UserError, match=r"needs the (same workers|other workers' own updates)"):
            Loop(Recorded(), 0, name, {"join": invite(study.line, "site0").text()})
        return
    request.getfixturevalue("coordinator")
    expected = simulated(name, CoordinatedWorld([0, 1], 1, lambda _: RoundOutcome([0, 1], coordinator=0)))
    for weights in as_sites(name, lambda site: invite(study.line, site).text()):
        torch.testing.assert_close(weights, expected)


@cells("other workers")
def test_other_workers(launched, tmp_path, name, works):
    config, strategy = write_config(tmp_path), json.dumps({"name": name} | settings_of(name))
    run = ("run", f"strategy={strategy}", "optimizer={name: sgd, momentum: 0, weight_decay: 0}", "training.clip_norm=null")
    run += ("training.steps=8", "training.batch_size=12", "training.gradient_accumulation=1")
    succeed(launched(2, in_turn, config, tmp_path, [(*run, "training.stop_after=4")]))
    outcomes = launched(3, in_turn, config, tmp_path, [(*run, "training.resume=auto")])
    assert [each.code for [each] in outcomes] == [0 if works else 2] * 3
    assert json.loads((tmp_path / "run/summary.json").read_text())["steps"] == (8 if works else 4)


def test_every_column_has_its_test():
    assert sorted(TESTED) == sorted(_HEAD[1:])
