"""docs/extend.md as it stands: its code, its config, its commands."""

import json
import os
import re
import subprocess
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

import pytest

from disttrain.cli import main
from disttrain.cli.emulation.network import check_machine
from disttrain.core.errors import UserError
from disttrain.hub.private.owner import invite
from disttrain.strategies import Strategy, strategies
from disttrain.strategies.roles import Rounds, rounds_of
from tests.hub.private.conftest import study as study
from tests.hub.private.sites import coordinator as coordinator, started
from tests.integrations.broken_sites import noise
from tests.integrations.sites import Site
from tests.training.host_runs import SHARDED, distance, in_turn, succeed
from tests.training.small_run import train

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/extend.md").read_text()


SECTION = PAGE.partition("## A strategy")[2].partition("## A federated")[0]
BLOCKS = dict(re.findall(r"^```(\w*)\n(.*?)^```$", SECTION, re.MULTILINE | re.DOTALL))
COMMANDS = BLOCKS[""].splitlines()
NO_REPORT = "recording.report=false"  # drawing it takes longer than such a run


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Where a reader would be who has saved both; what it registers is gone after the test."""
    (tmp_path / "easgd.py").write_text(BLOCKS["python"])
    (tmp_path / "easgd.yaml").write_text(BLOCKS["yaml"])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])
    monkeypatch.setattr(strategies, "_classes", {name: strategies[name] for name in strategies.names()})
    yield tmp_path
    sys.modules.pop("easgd", None)


def run_command(line):
    """A line of the page, in this process, without its pictures."""
    with patch("disttrain.recording.recorder.draw_pictures"), suppress(SystemExit):
        main(line.split()[1:])


def able_to_emulate():
    try:
        check_machine()
    except UserError:
        return False
    return True


def summary(folder):
    return json.loads((folder / "summary.json").read_text())


def test_it_is_about_forty_lines():
    lines = [line for line in BLOCKS["python"].splitlines() if line.strip()]
    assert len(lines) <= 45


def test_simulated_and_on_two_workers_the_weights_are_the_same_and_learn(folder, launched):
    run_command(f"{COMMANDS[0]} run.directory={folder / 'simulated'}")
    simulated = summary(folder / "simulated")
    launched(2, train, folder / "easgd.yaml", folder / "real", NO_REPORT, timeout=120)
    real = summary(folder / "real")
    assert real["weights_sha256"] == simulated["weights_sha256"]
    assert real["strategy"] == "easgd"
    assert real["validation_accuracy"] > 0.8
    assert real["wire_bytes"] > 12 * 4 * 2_000  # a vector in each of the 12 rounds
    last = json.loads((folder / "real" / "metrics.jsonl").read_text().splitlines()[-1])
    assert last["distance_to_centre"] > 0


def test_stopped_and_continued_it_ends_alike(folder, launched):
    for settings in (["training.stop_after=33"], ["training.resume=auto"]):  # in the middle of a round
        launched(2, train, folder / "easgd.yaml", folder / "halves", *settings, NO_REPORT, timeout=120)
    launched(2, train, folder / "easgd.yaml", folder / "whole", NO_REPORT, timeout=120)
    assert summary(folder / "halves")["weights_sha256"] == summary(folder / "whole")["weights_sha256"]


def test_sharded_hosts_end_as_whole_workers_do_and_resume_bitwise(folder, launched):
    equal = (NO_REPORT, "training.shares=equal", "training.pace=equal", "training.steps=20")
    halves = ("halves", SHARDED, *equal)
    runs = [("sharded", SHARDED, *equal), (*halves, "training.stop_after=13"), (*halves, "training.resume=auto")]
    succeed(launched(3, in_turn, folder / "easgd.yaml", folder, runs, (2, 1), timeout=120))
    run_command(f"{COMMANDS[0]} training.steps=20 run.directory={folder / 'simulated'}")
    assert distance(folder / "sharded", folder / "halves") == 0
    assert distance(folder / "sharded", folder / "simulated") < 1e-5


@pytest.mark.parametrize("study", [3], indirect=True)
def test_a_private_run_leaves_out_its_broken_site(folder, study, coordinator, caplog):
    import_module("easgd")
    sites = []
    for number in range(3):
        harm, line = noise(1e4, [22] * (number == 2)), invite(study.line, f"site{number}").text()
        sites.append(Site(line, f"site{number}", "easgd", harm=harm, period=4))
        if not number:
            sites[0].exchange.training.membership.site.start()
    assert [each.result(120).error for each in [started(site.train) for site in sites]] == [None] * 3
    assert re.search(r"the update of site site2 is .* as large as the weights themselves, and is left out", caplog.text)
    assert "The site goes back to the run's model" in caplog.text
    assert len({site.digest for site in sites}) == 1
    assert sites[0].loss < 1


@pytest.mark.parametrize("mistake", ["self.world.gather(away)[:, 0]", "self.world.mean(away[:, :3])"])
def test_an_exchange_that_would_not_run_anywhere_is_refused_in_a_simulation_too(folder, capsys, mistake):
    (folder / "easgd.py").write_text(BLOCKS["python"].replace("self.world.mean(away)", mistake))
    with pytest.raises(SystemExit) as stopped:
        main(COMMANDS[0].split()[1:])
    assert stopped.value.code == 2
    assert "exchanges only means of vectors that are laid out as x" in capsys.readouterr().err


def test_a_mistyped_setting_is_refused(folder, capsys):
    with pytest.raises(SystemExit) as stopped:
        main([*COMMANDS[0].split()[1:], "strategy.perod=5"])
    assert stopped.value.code == 2
    assert 'did you mean "period"' in capsys.readouterr().err


@pytest.mark.slow
def test_the_pages_commands_end_with_the_same_weights(folder):
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    found = {}
    for number, line in enumerate(COMMANDS):
        if "emulate" in line and not able_to_emulate():
            continue
        command = [*line.split(), f"run.directory={folder / str(number)}"]
        subprocess.run(command, cwd=folder, env=environment, check=True, timeout=300, stdout=subprocess.DEVNULL)
        found[line] = summary(folder / str(number))["weights_sha256"]
    assert len(set(found.values())) == 1, found


@pytest.mark.slow
@pytest.mark.parametrize("line", BLOCKS["sh"].splitlines())
def test_it_learns_through_a_hub_and_sharded(folder, line):
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    command = [*line.split(), f"run.directory={folder / 'run'}", NO_REPORT]
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=300, stdout=subprocess.DEVNULL)
    assert summary(folder / "run")["validation_accuracy"] > 0.8


def test_a_users_strategy_has_every_default_of_rounds():
    class Mine(Strategy):
        pass

    rounds = rounds_of(Mine())
    assert not [name for name in vars(Rounds) if not name.startswith("_") and not hasattr(rounds, name)]
