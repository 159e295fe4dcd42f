"""A run with rounds that began before 0.6.0 keeps the defaults that it had."""

import pytest
import torch

from disttrain.core.versions import CONFIG
from disttrain.strategies import DiLoCoConfig
from tests.integrations.fixed_sites import STEPS, TWO_BY_TWO, Loop

LONG_CO2 = {"strategy": "co2", "keeps_progress": True, "fits_link": False, "period": 8}
RUNS = [
    ({"strategy": DiLoCoConfig(period=2)}, {"outer_momentum": 0.9}),
    ({"strategy": "noloco", "period": 3}, {"outer_lr": 0.7, "outer_momentum": 0.5}),
    ({"strategy": "diloco", "period": 3}, {"outer_momentum": 0.9}),
    ({"strategy": "streaming_diloco", "period": 3}, {"outer_momentum": 0.9, "outer_lr": 0.4}),
    (LONG_CO2, {"long_rounds": "whole"}),
]


def resumed_twice(world, sites):
    results = []
    for settings, earlier in RUNS:
        straight, again, later = (Loop(sites, "adamw", each) for each in (settings | earlier, settings, settings))
        straight.train(range(9))
        again.exchange.load_state_dict(straight.exchange.state_dict() | {"format": 9})
        later.exchange.load_state_dict(again.exchange.state_dict())
        results.append([each.result(range(9, STEPS)) for each in (straight, again, later)])
    return results


@pytest.mark.parametrize("sites", [None, pytest.param(TWO_BY_TWO, marks=pytest.mark.slow)], ids=["whole", "sharded"])
def test_a_state_of_attach_keeps_them_after_every_resume(workers, sites):
    for results in workers(2 if sites is None else 4, resumed_twice, sites):
        for run, (straight, again, later) in zip(RUNS, results, strict=True):
            assert torch.equal(straight, again), run
            assert torch.equal(straight, later), run


def test_a_stored_config_of_co2_keeps_whole_rounds():
    stored = {"format": 13, "strategy": {"name": "co2", "keeps_progress": True}}
    assert CONFIG.upgraded(stored, "config")["strategy"]["long_rounds"] == "whole"
