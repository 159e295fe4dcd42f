"""Runs the example of a script with its own loop."""

import runpy
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "configs" / "your_own_script.py"


def run_script(*overrides):
    sys.argv = [str(SCRIPT), *overrides]
    with pytest.raises(SystemExit) as end:
        runpy.run_path(str(SCRIPT), run_name="__main__")
    assert end.value.code == 0
