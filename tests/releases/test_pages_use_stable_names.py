"""Pages, templates and example programs use no name of disttrain that docs/api.md lacks."""

import re
from functools import cache
from pathlib import Path

import pytest

from disttrain.config import RunConfig
from tests.releases.stable import stable_names

ROOT = Path(__file__).parents[2]
PATTERNS = (
    "README.md",
    "docs/**/*.md",
    "docs/examples/*.py",
    "configs/**/README.md",
    "configs/*.py",
    "disttrain/config/templates/files/*.py",
    "launchers/*.py",
)
OF_OLD_NAMES = ("changelog.md",)
"""This page may speak of the classes of earlier releases."""
NAMES = {name.replace(":", ".") for name in stable_names()}
MODULES = {name.partition(":")[0] for name in stable_names()}
CLASSES = {name.rpartition(".")[0] for name in NAMES} - MODULES
"""The names whose members are listed."""
NO_MEMBERS = {"py", "yaml", "sh", *RunConfig.model_fields["run"].annotation.model_fields}
"""`run.yaml` is a file, and `run.name` a setting."""


@cache
def inner_classes():
    files = [file for file in (ROOT / "disttrain").rglob("*.py") if "migrations" not in file.parts]
    defined = {name for file in files for name in re.findall(r"(?m)^class (\w+)", file.read_text(encoding="utf-8"))}
    return defined - {name.rpartition(".")[2] for name in NAMES}


def is_stable(name):
    """What follows a name without listed members, as in ``Run.config.training``, is not looked at."""
    parts = name.split(".")
    beginnings = {".".join(parts[:length]) for length in range(1, len(parts))}
    return name in NAMES | MODULES | CLASSES or bool(beginnings & (NAMES - CLASSES))


def names_in(text):
    """Yields the whole name of what a text imports, spells out, or asks of a run or a handle."""
    importing = r"from (disttrain[\w.]*) import (\([^)]*\)|[\w, *]+)"
    for module, names in re.findall(importing, text):
        yield from (f"{module}.{each.split()[0]}" for each in names.strip("()").split(",") if each.strip())
    text = re.sub(importing, "", text)
    yield from re.findall(r"(?<![\w/.-])(?<!-m )disttrain(?:\.\w+)+", text)
    variables = {"run": "Run", "Run": "Run", "exchange": "Handle", "Handle": "Handle"}
    variables |= dict.fromkeys(re.findall(r"(\w+) = (?:disttrain\.)?attach\(", text), "Handle")
    variables |= dict.fromkeys(re.findall(r"(\w+) = (?:disttrain\.)?Run\.from_config\(", text), "Run")
    for variable, path in re.findall(rf"(?<![\w/.-])({'|'.join(variables)})\.(\w+(?:\.\w+)*)", text):
        if path not in NO_MEMBERS:
            yield f"disttrain.{variables[variable]}.{path}"


def unlisted(text, tells_of_old_names=False):
    called = set() if tells_of_old_names else set(re.findall(r"`(\w+)\(", text)) & inner_classes()
    return sorted(called | {name for name in names_in(text) if not is_stable(name)})


@pytest.mark.parametrize("pattern", PATTERNS)
def test_only_stable_names_are_used(pattern):
    files = list(ROOT.glob(pattern))
    assert files
    found = {file.name: unlisted(file.read_text(encoding="utf-8"), file.name in OF_OLD_NAMES) for file in files}
    faults = {file: names for file, names in found.items() if names}
    assert not faults, "use a name of docs/api.md, or add this one to docs/api.template if users need it in every later release"


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("from disttrain.optim import Muon, table", "disttrain.optim.table"),
        ("from disttrain.optim import (\n    Muon,\n    table as rows,\n)", "disttrain.optim.table"),
        ("from disttrain.optim.muon import Muon", "disttrain.optim.muon.Muon"),
        ("from disttrain.optim import *", "disttrain.optim.*"),
        ("from disttrain.core import versions", "disttrain.core.versions"),
        ("import disttrain.core.versions", "disttrain.core.versions"),
        ("Call `disttrain.core.consensus.consensus_distance`.", "disttrain.core.consensus.consensus_distance"),
        ("disttrain.Run.begin(self)", "disttrain.Run.begin"),
        ("Then `run.stopping.at` is the last step.", "disttrain.Run.stopping.at"),
        ("print(exchange.traffic.trace)", "disttrain.Handle.traffic.trace"),
        ("mine = disttrain.attach(model)\nmine.detach()", "disttrain.Handle.detach"),
        ("Make a `StackedWorld(4)`.", "StackedWorld"),
    ],
)
def test_another_name_is_refused(text, name):
    assert unlisted(text) == [name]


def test_commands_files_and_settings_are_no_names():
    assert not unlisted("python -m disttrain.cli train run.yaml run.name=a; configs/plm/run.py; run.config.training.steps")
