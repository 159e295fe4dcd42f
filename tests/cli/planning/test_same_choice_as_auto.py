"""`disttrain plan` names what a running ``auto`` takes."""

import re

import pytest
import torch

from disttrain.cli import main
from disttrain.cli.planning import choice
from disttrain.config import load_config
from disttrain.simulation.engine import Engine
from disttrain.simulation.replicas import Replicas
from disttrain.strategies import AutoConfig
from disttrain.strategies.auto.gradients import CONFIGS
from disttrain.strategies.auto.step_time import TIE
from disttrain.strategies.auto.strategy import FIRST_STEPS
from disttrain.worlds import StackedWorld

BUDGETS = [*torch.logspace(-2.301, 3, 29).tolist(), 250, 2_000, 100_000]
"""Bits for each parameter and step, from 0.005 on. At 250, rounds would be a little faster, but gradients will do."""
CONFIG = """
model: {name: mlp, hidden: [150, 70]}
data: {name: digits}
training: {steps: 1000000}
"""


@pytest.fixture(scope="module")
def config_file(tmp_path_factory):
    path = tmp_path_factory.mktemp("plan") / "mlp.yaml"
    path.write_text(CONFIG)
    return path


def taken_by_auto(module, workers, **settings):
    """Returns the settings of the strategy that does what ``auto`` has chosen, and the words in which it has said so."""
    strategy, replicas, told = AutoConfig(**settings).build(), Replicas(module, workers), []
    strategy.context.notify = told.append
    engine = Engine(replicas, strategy, StackedWorld(workers), lambda each: torch.optim.SGD(each.parameters(), lr=0.1))
    for _ in range(FIRST_STEPS):
        engine.step(torch.ones_like(replicas.x))
    words = re.search(r"auto has chosen (.*) \(a step", told[0])[1]
    if strategy.gradients_due:
        return dict(CONFIGS[strategy.arrangement["way"]]), words
    rounds = strategy.rounds
    return {"name": "thin_link", "period": rounds.period, "fragments": len(rounds.fragments), "delay": rounds.delay}, words


def learns(said, settings):
    """Returns the last column of a strategy's row. The table has the ways in their order, and then the rounds."""
    column = re.findall(r"^(?:ddp|quantized|thin_link).*B +([\d.]+)", said, re.MULTILINE)
    ways = [dict(each) for each in CONFIGS.values()]
    return float(column[ways.index(settings) if settings in ways else len(ways)])


@pytest.mark.parametrize(
    ("workers", "latency", "speeds", "step_time"),
    [(2, "0ms", "1,1", "100ms"), (3, "1ms", "2,1,1", "150ms"), (5, "30ms", "1,1,1,1,1", "100ms")],
)
def test_plan_names_what_auto_takes_at_any_budget(capsys, monkeypatch, config_file, workers, latency, speeds, step_time):
    """The fastest worker takes 100 ms for an equal share. ``step_time`` is what all take with shares that fit their speeds."""
    monkeypatch.setattr(choice, "LONGEST_REHEARSAL", 16)  # it is quicker, and only the table rests on it
    config = load_config(config_file).config
    module = config.model.build(config.build_corpus().task)
    parameters = sum(each.numel() for each in module.parameters())
    advised = set()
    for budget in BUDGETS:
        link = f"{budget * parameters / 0.1 / 1000:.3f}kbit"
        settings, words = taken_by_auto(module, workers, link=link, latency=latency, step_time=step_time)
        options = ["--workers", str(workers), "--link", link, "--latency", latency, "--speeds", speeds, "--step-time", "100ms"]
        with pytest.raises(SystemExit, match="0"):
            main(["plan", str(config_file), *options])
        said = capsys.readouterr().out
        lines = dict(re.findall(r"^(use|auto|by hand) +(.*)", said, re.MULTILINE))
        if lines["use"] != "one machine alone":
            strategy = load_config(config_file, lines.get("by hand", lines["use"]).split()).config.strategy
            if {key: getattr(strategy, key, None) for key in settings} != settings:
                assert settings["name"] == "thin_link" or speeds == "2,1,1", "only rounds and uneven workers are ranked otherwise"
                assert TIE * learns(said, dict(strategy)) >= learns(said, settings), f"at {budget:.3g} bits"
            advised.add(strategy.name)
        assert lines["auto"] == f"would use {words}", f"at {budget:.3g} bits"
    undelayed = set() if latency == "30ms" else {"ddp", "ddp_cast"}  # they cannot bear that latency
    assert advised == {"thin_link", "quantized"} | undelayed
