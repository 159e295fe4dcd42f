"""Runs `disttrain plan` in the test's process."""

from pathlib import Path

import pytest

from disttrain.cli import main

CONFIG = Path(__file__).parents[3] / "configs" / "quickstart.yaml"
EMULATED = ("launch.emulated_step_time=50ms", "launch.threads=1")


def planned(capsys, config, *arguments):
    with pytest.raises(SystemExit) as ending:
        main(["plan", str(config), *EMULATED, *arguments])
    return ending.value.code, *capsys.readouterr()
