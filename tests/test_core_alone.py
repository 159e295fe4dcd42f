"""The core trains without the add-ons, and without their libraries."""

import subprocess
import sys
from importlib.metadata import packages_distributions, requires
from typing import Literal

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import disttrain.strategies
from disttrain.core.component import ComponentConfig, Registry
from disttrain.federated import federated_algorithms
from disttrain.strategies import hints, strategies
from tests import core_program
from tests.packages import CORE


def with_requirements(names):
    found = {canonicalize_name(name) for name in names}
    for name in names:
        requirements = map(Requirement, requires(name) or ())
        found |= with_requirements([each.name for each in requirements if not each.marker or each.marker.evaluate()])
    return found


def test_a_plain_run_loads_no_add_on_and_needs_only_the_small_installation(tmp_path):
    packages = core_program.small_installation()
    assert len(set(packages) - {"torch", "numpy"}) <= 4
    installed = with_requirements(packages) | {"disttrain"}
    owners = packages_distributions()
    absent = [module for module in owners if installed.isdisjoint(map(canonicalize_name, owners[module]))]
    assert {"aiohttp", "cryptography", "matplotlib", "tokenizers"} <= set(absent)

    report = core_program.run([sys.executable], tmp_path, absent)

    assert max(report["loss ratios"].values()) < 0.9
    assert {name.partition(".")[0] for name in report["loaded"]} <= CORE
    assert not {"strategies.local_updates.engine", "strategies.gossip", "driver.sharded"} & set(report["loaded by quantized"])
    assert "worlds.sharded_world" not in report["loaded by quantized"]
    assert 'did you mean "bits"?' in report["mistake"]


def test_the_hooks_of_trainers_load_neither_the_hub_nor_tasks():
    hooks = "disttrain.programs.trainers.transformers_trainer.hooks, disttrain.programs.trainers.lightning_trainer.hooks"
    loaded = subprocess.check_output([sys.executable, "-c", f"import sys, {hooks}; print(*sys.modules)"], text=True).split()
    assert {name.split(".")[1] for name in loaded if name.startswith("disttrain.")} - CORE == {"programs", "recording"}


def test_the_core_knows_the_names_of_all_federated_algorithms():
    ours = [name for name in federated_algorithms.names() if federated_algorithms[name].__module__.startswith("disttrain.")]
    assert list(hints.FEDERATED_ALGORITHMS) == ours


def test_a_strategy_that_is_imported_when_chosen_is_found_by_its_name_and_by_its_class():
    for name, module in strategies.modules.items():
        config = strategies[name]
        assert config.__module__ == module
        assert getattr(disttrain.strategies, config.__name__) is config


def test_a_name_is_taken_before_its_module_is_imported(monkeypatch):
    class Base(ComponentConfig):
        pass

    class Ours(Base):
        name: Literal["taken"] = "taken"

    class Theirs(Ours):
        pass

    Ours.__module__ = "our_module"
    registry = Registry(Base, "thing")
    registry.modules = {"taken": "our_module"}
    monkeypatch.setattr("disttrain.core.component.import_module", lambda _: registry.register(Ours))
    with pytest.raises(ValueError, match="registered already, by our_module"):
        registry.register(Theirs)
