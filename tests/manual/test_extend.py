"""The compressor and the optimizer of docs/extend.md, read from the page."""

import json
import re

import pytest

from disttrain.testing import BY_NAME
from tests.manual.blocks import ROOT
from tests.releases.processes import succeed

PAGE = (ROOT / "docs/extend.md").read_text()


def blocks_of(title):
    section = PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    return re.findall(r"^```\w*\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def test_the_contract_lists_the_properties_that_are_tested():
    assert re.findall(r"(?m)^\| `(\w+)` \|", PAGE) == list(BY_NAME)


@pytest.mark.parametrize(("title", "name"), [("A compressor", "block_max"), ("An optimizer", "sign_momentum")])
def test_simulated_and_real_workers_learn_the_same_weights(server, tmp_path, title, name):
    module, *checks, config, commands = blocks_of(title)
    (tmp_path / f"{name}.py").write_text(module)
    (tmp_path / f"{name}.yaml").write_text(config)
    for check in checks:
        (tmp_path / "check.py").write_text(f"import sys\nsys.path.insert(0, {str(tmp_path)!r})\n{check}")
        succeed(server, tmp_path, ["check.py"])
    summaries = []
    for command, workers in zip(commands.splitlines(), (0, 2), strict=True):
        arguments = [*command.partition("disttrain ")[2].split(), f"run.directory=run{workers}", "recording.report=false"]
        assert "contract" not in succeed(server, tmp_path, ["-m", "disttrain", *arguments], workers)
        summaries.append(json.loads((tmp_path / f"run{workers}/summary.json").read_text()))
    simulated, real = summaries
    assert real["weights_sha256"] == simulated["weights_sha256"]
    assert real["validation_accuracy"] > 0.85
