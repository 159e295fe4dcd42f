"""Runs through a hub, private runs and sharded ones, whose payloads, saved states and weights no tidying may change.

Their digests stand beside those of ``test_same_weights.py``, and are recorded in the same way.
"""

import hashlib
import math
from collections import defaultdict

import pytest
import torch

from disttrain.hub.private.owner import invite
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.store.joining import new_line
from tests.hub.private.conftest import study as study
from tests.hub.private.sites import coordinator as coordinator, started
from tests.test_same_weights import same as same
from tests.training.host_runs import SHARDED, in_turn, succeed
from tests.training.integrations.broken_sites import STRATEGIES, noise
from tests.training.integrations.fixed_sites import UNEQUAL, Loop
from tests.training.integrations.sharded_site import AUTO, ISOTROPIC, LoneSite
from tests.training.integrations.sites import Site
from tests.training.small_run import write_config

pytestmark = pytest.mark.slow
STEPS, SAVED_AT = 24, 14
THROUGH_A_HUB = STRATEGIES | {"auto": STRATEGIES["auto"] | {"waits": True}}
PRIVATE = ("thin_link", "auto", "fragments", "local_sgd", "co2", "top_k")
IN_SHARDS = {
    "isotropic": ISOTROPIC,
    "auto": AUTO | {"waits": True},
    "diloco": {"strategy": "diloco", "period": 4},
    "streaming": {"strategy": "streaming_diloco", "period": 4, "compressor": {"name": "int8"}},
    "overlap": {"strategy": "overlap_local_sgd", "period": 4},
}
MEASURED = ("report.", "measures", "link")
"""The beginnings of the names of states that hold times."""


def digest(value):
    """Hashes nested tensors and plain values."""
    if isinstance(value, torch.Tensor):
        value = value.detach().contiguous().flatten().view(torch.uint8).numpy().tobytes()
    elif isinstance(value, dict):
        value = [digest(item) for item in sorted(value.items())]
    elif isinstance(value, list | tuple):
        value = [digest(each) for each in value]
    return hashlib.sha256(repr(value).encode()).hexdigest()


def without_times(state, is_leader=True):
    """The recorded states of a sharded worker's followers also lack the choices of `auto`."""
    return {name: each for name, each in state.items() if not name.startswith(MEASURED) and (is_leader or name != "choice")}


@pytest.fixture
def sent(monkeypatch):
    """Has each worker's guarded payloads, with all that it tells the guards and the coordinator about them."""
    by_worker, send = defaultdict(list), Log.send

    def noting(log, step, payload, progress=None, late=0, guard=None, recipe=None, needs=None):
        if guard is not None:
            said = progress.fragment, progress.span, progress.norm, progress.is_long, progress.may_be_late, progress.anchor
            measure = guard.norm_of and guard.norm_of(payload)
            by_worker[log.worker].append([bytes(payload), said, guard.scale, guard.leeway, measure, recipe and recipe.encode()])
        return send(log, step, payload, progress, late, guard, recipe, needs)

    monkeypatch.setattr(Log, "send", noting)
    return by_worker


def three_sites(line_of, settings):
    """Trains sites of unlike sizes, of which one is spoiled once. Returns their saved states and their results."""
    sites, states = [], {}
    for number in range(3):
        own = {"samples": 100 * (1 + number), "harm": noise(math.nan, [17] * (number == 2)), "steps": STEPS}
        sites.append(Site(line_of(f"site{number}"), f"site{number}", **settings | own))
        if not number:
            sites[0].exchange.training.site.start()

    def save(site):
        if site.step == SAVED_AT:
            states[sites.index(site)] = without_times(site.exchange.state_dict()["strategy"])

    assert [each.result(120).error for each in [started(site.train, save) for site in sites]] == [None] * 3
    return states, [site.digest for site in sites]


@pytest.mark.parametrize("name", THROUGH_A_HUB)
def test_sites(study, sent, same, name):
    line = new_line(study.hub.address)
    study.open(line).create("terms", RunTerms(least=3).encode())
    states, weights = three_sites(lambda _: line.text(), THROUGH_A_HUB[name])
    for what, value in {"payloads": sent, "states": states, "weights": weights}.items():
        same(f"3 sites, {name}, {what}", digest(value))


@pytest.mark.parametrize("study", [3], indirect=True)
@pytest.mark.parametrize("name", PRIVATE)
def test_private_sites(study, coordinator, sent, same, name):
    states, weights = three_sites(lambda site: invite(study.line, site).text(), THROUGH_A_HUB[name])
    coordinator.result(30)
    for what, value in {"payloads": sent, "states": states, "weights": weights}.items():
        same(f"3 private sites, {name}, {what}", digest(value))


def lone_sites(world, folder):
    found = {}
    for name, settings in IN_SHARDS.items():
        site = LoneSite(world, folder, "muon", settings)
        site.train_to(SAVED_AT)
        state = without_times(site.exchange.state_dict()["strategy"], site.exchange.world.site.is_leader)
        site.train_to(18)
        site.exchange.finish()
        found |= {f"{name}, payloads": site.sent, f"{name}, states": state, f"{name}, weights": site.weights}
    return {name: digest(value) for name, value in found.items()}


def fixed_sites(world):
    found = {}
    for name, settings in IN_SHARDS.items():
        loop = Loop(UNEQUAL, "adamw", settings | {"batch_size": 1 + world.rank // 2})
        loop.train(range(SAVED_AT))
        found[f"{name}, states"] = without_times(loop.exchange.state_dict()["strategy"], loop.exchange.world.site.is_leader)
        found[f"{name}, weights"] = loop.result(range(SAVED_AT, 18))
    return {name: digest(value) for name, value in found.items()}


def test_a_sharded_site(workers, tmp_path, monkeypatch, same):
    monkeypatch.chdir(tmp_path)
    everybody = workers(2, lone_sites, tmp_path)
    for name in everybody[0]:
        same(f"a site of 2 processes, {name}", digest([each[name] for each in everybody]))


def test_sharded_workers(workers, same):
    everybody = workers(3, fixed_sites)
    for name in everybody[0]:
        same(f"workers of 2 processes and of 1, {name}", digest([each[name] for each in everybody]))


def test_the_checkpoints_of_sharded_hosts(launched, tmp_path, same):
    rounds = "strategy={name: thin_link, period: 4, fragments: 2, reducer: gather}"
    run = ("run", SHARDED, rounds, "training.shares=equal", "training.pace=equal", "training.steps=12")
    succeed(launched(3, in_turn, write_config(tmp_path), tmp_path, [run], (2, 1)))
    parts = {path.name: torch.load(path, weights_only=True) for path in tmp_path.glob("run/checkpoints/*10/part*")}
    assert len(parts) == 3
    same(
        "hosts of 2 processes and of 1, parts", digest({name: [each["model"], each["strategy"]] for name, each in parts.items()})
    )
    same("hosts of 2 processes and of 1, weights", digest((tmp_path / "run/model.safetensors").read_bytes()))
