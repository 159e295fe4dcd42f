"""The benchmarks that compare methods give `disttrain compare` rows that it accepts, and judge its figures."""

import pytest

from disttrain.cli.comparing.rows import read_row
from disttrain.config import load_config
from simulations.benchmarks import compressed_updates, first_steps, thin_links
from simulations.shared.places import CONFIGS
from simulations.shared.quickstart import STEPS


@pytest.mark.parametrize("text", [*compressed_updates.ROWS, *thin_links.METHODS.values()])
def test_a_benchmarks_row_fits_the_quickstart(text):
    quickstart = load_config(CONFIGS / "quickstart.yaml").config
    assert quickstart.training.steps == STEPS
    assert read_row(text).brief_config(quickstart, 2, STEPS).strategy.name == text.split()[0]


def test_only_a_strategy_that_falls_far_behind_in_silence_is_accused():
    def row(name, loss, status="finished", warnings=()):
        return {"name": name, "loss": loss, "status": status, "warnings": warnings}

    rows = [row("alone", 9.0), row("ddp", 1.0), row("near", 1.2), row("far", 1.3), row("warns", 2.0, warnings=["beware"])]
    rows += [row("gone", None, "diverged"), row("late", None, "unfinished")]
    assert first_steps.behind_in_silence(rows) == ["far", "gone"]


@pytest.mark.slow
def test_first_steps_runs_a_comparison(monkeypatch, capfd):
    monkeypatch.setattr(first_steps, "FAR", -100.0)
    monkeypatch.setattr("sys.argv", ["first_steps.py", "--steps", "24", "--optimizers", "adamw", "--strategies", "co2"])
    first_steps.main()
    assert "far behind with adamw, and silent: co2\n" in capfd.readouterr().out
