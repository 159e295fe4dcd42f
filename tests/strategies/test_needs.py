"""A strategy declares what it needs, and is refused by the worlds that lack it, with the cause and the fix."""

import re

import pytest

from disttrain.strategies import StrategyConfig, strategies
from disttrain.strategies.needs import ELASTIC, ONLY_MEANS, SHARDED, refuse_unmet

OURS = [name for name in strategies.names() if strategies[name].__module__.startswith("disttrain.strategies.")]
WORLDS = {"elastic": ELASTIC, "private": ONLY_MEANS, "sharded": SHARDED}


def refusals(config):
    found = {}
    for name, offer in WORLDS.items():
        try:
            refuse_unmet(config.needs(), offer)
        except ValueError as error:
            found[name] = str(error)
    return found


@pytest.mark.parametrize("name", OURS)
def test_a_refusal_names_the_strategy_and_a_cure_that_works(name):
    for world, message in refusals(strategies[name]()).items():
        assert message.startswith(f"name={name} needs ")
        for instead in re.split(", | or ", message.rpartition(": use ")[2]):
            assert world not in refusals(strategies[instead]())


@pytest.mark.parametrize(
    ("settings", "named", "worlds"),
    [
        ({"group_size": 2}, "group_size=2", {"elastic", "sharded"}),
        ({"warmup_steps": 3}, "warmup_steps=3", {"elastic", "sharded"}),
        ({"compressor": {"name": "int8"}, "reducer": "two_phase"}, "reducer=two_phase", {"elastic", "sharded"}),
        ({"compressor": {"name": "power_sgd"}}, "the compressor power_sgd", {"private", "sharded"}),
    ],
)
def test_a_refusal_names_the_setting_that_is_at_fault(settings, named, worlds):
    assert not refusals(strategies["diloco"]())
    found = refusals(strategies["diloco"].model_validate(settings))
    assert found.keys() == worlds
    assert all(each.startswith(f"{named} needs ") for each in found.values())


def test_a_strategy_that_declares_nothing_needs_fixed_workers_with_whole_models():
    class Silent(StrategyConfig):
        name: str = "silent"

    assert refusals(Silent()).keys() == {"elastic", "sharded"}


@pytest.mark.parametrize("name", OURS)
def test_only_strategies_with_a_common_model_are_declared_fit_for_private_runs(name):
    config = strategies[name]()
    assert config.build().one_result or config.build().replicated or refusals(config).keys() & {"elastic", "private"}
