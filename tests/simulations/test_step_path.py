"""A reader can follow a step of an unedited program."""

import re
import subprocess
import sys

import pytest

from tests.history import ROOT


@pytest.mark.slow
def test_a_step_crosses_few_files():
    printed = subprocess.check_output([sys.executable, "-m", "simulations.benchmarks.step_path"], cwd=ROOT, text=True)
    found = {name: (int(files), int(depth)) for name, files, depth in re.findall(r"(\w+): (\d+) files, (\d+) calls", printed)}
    assert found["ddp"][0] <= 25
    assert found["full_shard"][0] <= 32
    assert max(depth for _, depth in found.values()) <= 15
