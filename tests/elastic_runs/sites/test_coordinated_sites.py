"""Real strategies with a coordinator. Sites and coordinator are threads."""

import math
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from disttrain.hub.protocol import rules
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store import joining
from disttrain.launch import coordinator as coordinating
from tests.hub.store.memory import MemoryStore
from tests.integrations.broken_sites import LEARNED, STRATEGIES, noise
from tests.integrations.sites import WIDE, line as line, network, records, together
from tests.waiting import wait_until

GATHERED = ("dpsgd", "gossip", "quasi_global")


@pytest.fixture
def coordinator(line, monkeypatch):
    monkeypatch.setattr(coordinating, "open_store", joining.open_store)
    monkeypatch.setattr(coordinating, "start_cpu", lambda *_: None)
    threads = ThreadPoolExecutor(1)
    yield threads.submit(coordinating.coordinate, joining.JoinLine.parse(line))
    threads.shutdown(wait=False)


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (name != "auto")) for name in STRATEGIES])
def test_sites_end_with_one_model_although_one_goes_wrong(line, coordinator, name):
    settings = STRATEGIES[name] | WIDE
    sites = together(line, settings | {"harm": noise(math.nan, [34])}, settings, settings)
    assert [each.error for each in sites] == [None] * 3
    assert len({each.digest for each in sites}) == 1
    assert sites[1].loss < LEARNED
    assert [each.exchange.summary()["recoveries"] for each in sites] == [1, 0, 0]
    coordinator.result(30)
    deltas = [each for each in records(line) if each.step > 16 and each.contributions[0].progress.fragment is not None]
    share = sum(each.mean is not None for each in deltas) / len(deltas)
    assert share == pytest.approx(float(name not in GATHERED), abs=0.2 * (name == "power_sgd"))  # it has small exchanges too
    assert any(each.refused for each in deltas)


def test_a_coordinator_follows_a_run_that_begins_again(line, coordinator, caplog):
    failed = RunState.open(joining.open_store(line), proposal=new_spec(1))
    wait_until(lambda: failed.coordinator is not None)
    failed.post("gone", 0, "it has failed")
    failed.close()
    (site,) = together(line, WIDE)
    assert site.error is None
    coordinator.result(30)
    assert "the run begins again" in caplog.text
    assert any(each.mean for each in records(line, "again/0/"))


@pytest.mark.slow
def test_the_data_of_a_site_that_is_always_late_reach_the_model(line, coordinator, monkeypatch):
    """Only that site's samples have the last input, so the weights for it move by its deltas alone."""
    create, last = MemoryStore.create, rules.MANY - 1

    def slowly(store, name, data):
        if f"/from/{last}/" in name and name.startswith("round/"):
            time.sleep(2.0)
        return create(store, name, data)

    def site(number):
        def harm(_, batch):
            batch[:, -1] *= number == last

        return WIDE | {"harm": harm, "optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.002), "steps": 128}

    monkeypatch.setattr(MemoryStore, "create", slowly)
    sites = together(line, *map(site, range(rules.MANY)))
    assert len({each.digest for each in sites}) == 1
    assert not torch.equal(sites[0].model[0].weight[:, -1], network(width=WIDE["width"])[0].weight[:, -1])
    among_all = [each for each in records(line) if len(each.members) == rules.MANY and each.mean]
    counted = [last in each.contributors for each in among_all if each.contributions[0].progress.may_be_late]
    assert 3 <= counted.count(False) <= counted.count(True) + 2
    assert all(last in each.contributors for each in among_all[-2:])
    assert not any(each.lost for each in among_all)
