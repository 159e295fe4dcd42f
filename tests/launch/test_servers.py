"""A hub and a coordinator need only the packages that their page names, and systemd accepts their units."""

import re
import shlex
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from disttrain.cli.commands import app
from tests.launch.launchers import ROOT
from tests.manual.blocks import blocks_of

UNITS = sorted((ROOT / "launchers").glob("*.service"))
OF_A_HUB = [
    "disttrain.cli",
    "disttrain.hub.private.owner",
    "disttrain.hub.protocol.stopping",
    "disttrain.hub.store.joining",
    "disttrain.hub.server.maintenance",
    "disttrain.launch.coordinating_hub",
    "disttrain.core.quantities",
    "disttrain.recording.status.text",
]


def with_requirements(names):
    found, left = set(), list(names)
    while left:
        if (name := canonicalize_name(left.pop())) not in found:
            found.add(name)
            needs = map(Requirement, metadata.requires(name) or ())
            left += [each.name for each in needs if each.marker is None or each.marker.evaluate({"extra": ""})]
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("blocks", "modules"), [(1, OF_A_HUB), (2, ["disttrain.launch.coordinator"])])
def test_the_pages_packages_are_enough(blocks, modules):
    installing = [block for block in blocks_of(ROOT / "docs/hub.md") if "pip install" in block.text]
    commands = [words for block in installing[:blocks] for words in block.commands]
    installed = with_requirements(word for words in commands if words[0] == "pip" for word in words[2:] if word.isalpha())
    assert ("torch" in installed) == (blocks == 2)
    owners = metadata.packages_distributions()
    absent = [module for module in owners if not {"disttrain", *installed} & set(map(canonicalize_name, owners[module]))]
    hide = f"import sys; sys.modules.update(dict.fromkeys(set({absent}) - sys.stdlib_module_names))"
    subprocess.run([sys.executable, "-c", f"{hide}; import {', '.join(modules)}"], cwd=ROOT, check=True)


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_a_unit_starts_a_command_that_exists_and_systemd_accepts_it(unit, tmp_path):
    (command,) = re.findall(r"^ExecStart=(.*)", unit.read_text(), re.MULTILINE)
    function, _, _ = app.parse_args(shlex.split(command)[1:], exit_on_error=False, print_error=False)
    assert function.__name__ in ("hub", "coordinate")
    if not shutil.which("systemd-analyze"):
        pytest.skip("systemd-analyze is not installed")
    (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/disttrain/bin", str(Path(sys.executable).parent)))
    check = subprocess.run(["systemd-analyze", "verify", tmp_path / unit.name.replace("@", "@a")], capture_output=True, text=True)
    assert (check.returncode, "disttrain" in check.stderr) == (0, False), check.stderr
