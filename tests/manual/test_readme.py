"""The manual's small script runs under the README's commands, and the README's figures are those of the stored outcomes."""

import re
from pathlib import Path
from statistics import fmean

import pytest

from disttrain.strategies.auto.gradients import SHARES, Gradients
from simulations.benchmarks import fedamd_rounds
from simulations.benchmarks.second_machine.study import Study
from simulations.benchmarks.second_machine.tables import TABLES
from tests.manual.blocks import ROOT, block_with
from tests.manual.terminal import Terminal

README = (ROOT / "README.md").read_text()
COLUMNS = {
    "quantized": ("quantized", "quality, 4 bits"),
    "econtrol": ("feedback", "quality, `econtrol`"),
    "ef21": ("ef21", "quality, `ef21`"),
    "co2": ("layers", "quality, `co2`"),
    "gossip": ("layers", "quality, `gossip`"),
}
"""By strategy, its table of second_machine, and its column there."""


def cells_after(cell, page=README):
    (rest,) = re.findall(rf"\| {cell} \| (.*) \|$", page, re.MULTILINE)
    return rest.split(" | ")


def result_of(name):
    """Returns the text of the link that ends a method's row."""
    return re.fullmatch(r"\[(.*)\]\(\S+\)", cells_after(f"`{name}`")[-1])[1]


def stored_column(name, column):
    """Returns by task the means in a table of second_machine."""
    table = TABLES[name]
    study = Study(trainer=None)
    return {case.title: table.columns[column](study, case).split()[0] for case in table.cases}


@pytest.mark.parametrize("strategy", COLUMNS)
def test_a_quality_is_that_of_the_stored_outcomes(strategy):
    shares = sorted(stored_column(*COLUMNS[strategy]).values(), key=float)
    assert result_of(strategy) == (f"{shares[0]} to {shares[-1]}" if len(shares) > 1 else f"{shares[0]}, in one task")


@pytest.mark.parametrize(
    ("way", "table", "bits"),
    [("FOUR_BITS", "quantized", "4 bits"), ("TWO_BITS", "quantized", "2 bits"), ("LATE", "feedback", "2 bits, a step late")],
)
def test_auto_expects_the_qualities_of_the_stored_outcomes(way, table, bits):
    measured = fmean(map(float, stored_column(table, f"quality, {bits}").values()))
    assert SHARES[Gradients[way]] == pytest.approx(measured, abs=0.03)


def test_the_optimizers_losses_are_those_of_the_stored_outcomes():
    shown = result_of("cosmos")
    losses = stored_column("quantized", "loss of DDP")
    assert re.findall(r"\d\.\d+", shown) == [losses[f"from scratch, {name}"] for name in ("COSMOS", "Muon", "AdamW")]


def test_fedamds_rounds_are_those_of_the_stored_outcomes(monkeypatch, capsys):
    shown = result_of("fedamd")
    monkeypatch.setattr("sys.argv", ["fedamd_rounds", "--seeds"])
    fedamd_rounds.main()
    rounds = re.findall(r"^fedamd +seed .*?(\d+) rounds", capsys.readouterr().out, re.MULTILINE)
    assert re.findall(r"\d+", shown.partition("after")[2]) == rounds


@pytest.mark.parametrize("name", ["ddp", *COLUMNS, "cosmos"])
def test_the_memory_is_that_of_the_benchmarks(name):
    section = (ROOT / "docs/benchmarks.md").read_text().partition("\n## Memory\n")[2]
    peak = re.search(rf"`{name}`[^|\n]*\| [\d.]+ \| ([\d.]+) \|", section)[1]
    assert cells_after(f"`{name}`")[1].partition(",")[0] == peak


@pytest.fixture
def terminal(tmp_path, monkeypatch):
    """A terminal in a folder that has the manual's small script."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(block_with("compare.md", "# train.py").text)
    return Terminal(None, tmp_path)


@pytest.mark.slow
def test_profile_and_attach_go_before_torchrun(terminal):
    profile, *attached = block_with("README.md", "disttrain profile").commands
    terminal.wait_for(terminal.start(profile))
    assert "4 bits (quantized)" in terminal.said
    for attach in attached:
        terminal.wait_for(terminal.start(attach))
        assert "less than torch DDP's 210.2 MB" in terminal.said


@pytest.mark.slow
def test_before_and_after_are_as_in_the_table(terminal):
    for row, command in zip(("before", "after"), block_with("compare.md", "emulate train.py").commands, strict=True):
        terminal.run(command)
        megabytes, seconds = re.search(r"carried ([\d.]+) MB .*: ([\d.]+) s over", terminal.said).groups()
        loss = re.search(r"loss ([\d.]+) after", terminal.said)[1]
        shown = [float(cell.split()[0]) for cell in cells_after(row, (ROOT / "docs/compare.md").read_text())]
        assert [float(megabytes), float(seconds), float(loss)] == pytest.approx(shown, rel=0.05)
