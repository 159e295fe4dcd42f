"""Every block of the manual is run by a test, or says what it needs. Commands and configs are also checked without a run."""

import re
import tomllib
from importlib.util import find_spec

import pytest

from disttrain.cli.commands import app
from disttrain.config import load_config
from disttrain.programs.attaching.users_command import with_end_of_options
from tests.manual import frames
from tests.manual.accounts import ELSEWHERE, FRAMES, way_to_run
from tests.manual.blocks import BLOCKS, GENERATED, PAGES, ROOT, Block
from tests.manual.terminal import forks_for

COMMANDS = [words for block in BLOCKS for words in block.commands]
PROSE = "\n".join(page.read_text() for page in [*PAGES, ROOT / "CONTRIBUTING.md", ROOT / "simulations/README.md"])


def is_accounted_for(block):
    return bool(way_to_run(block) or block.entry_in(ELSEWHERE) or block.is_marked or block.language == "text")


def test_every_block_is_accounted_for():
    fences = sum(page.read_text().count("```") for page in PAGES if page.name not in GENERATED)
    assert sum(block.text.endswith("\n") for block in BLOCKS) == fences / 2, "a fence is indented, or has more than a language"
    left = [block for block in BLOCKS if not is_accounted_for(block)]
    assert not left, "add it to a table in tests/manual/accounts.py, or see tests/manual/blocks.py for marks"


@pytest.mark.parametrize(("language", "text"), [("python", "train()\n"), ("", "sbatch job\n"), ("sh", "disttrain doctor\n")])
def test_a_block_that_nothing_runs_is_noticed(language, text):
    assert not is_accounted_for(Block("internet.md", language, text))


def test_the_tables_name_blocks_and_tests_that_exist():
    for key in [*ELSEWHERE, *FRAMES]:
        assert any(block.entry_in({key: True}) for block in BLOCKS), key
    for test in ELSEWHERE.values():
        file, name = test.split("::")
        assert f"\ndef {name}(" in (ROOT / "tests" / file).read_text(), test


def test_commands_have_options_and_settings_that_exist(monkeypatch):
    monkeypatch.chdir(ROOT)
    checked = 0
    for words in COMMANDS:
        if words[0] == "torchrun":
            words = forks_for(words)[1]
        if "disttrain" not in words[:2]:
            continue
        command, *arguments = words[words.index("disttrain") + 1 :]
        arguments = with_end_of_options(arguments) if command in ("attach", "profile") else arguments
        _, given, _ = app.parse_args([command, *arguments], exit_on_error=False, print_error=False)
        if given.args and str(given.args[0]).startswith("configs/"):
            load_config(given.args[0], given.args[1:])
            checked += 1
    assert checked > 15


def test_commands_inside_sentences_have_options_that_exist():
    usages = dict(re.findall(r"^    disttrain ([\w-]+)(.*)$", (ROOT / "docs/commands.md").read_text(), re.MULTILINE))
    mentions = re.findall(r"`disttrain (\w[\w-]*)([^`]*)`", PROSE)
    assert len(mentions) > 50
    for command, arguments in mentions:
        assert set(re.findall(r"--[\w-]+", arguments)) <= set(re.findall(r"--[\w-]+", usages[command])), command


def test_modules_and_targets_inside_sentences_exist():
    modules = set(re.findall(r"python -m ((?:simulations|tests|disttrain)[\w.]*\w)", PROSE)) - {"simulations.benchmarks.NAME"}
    assert len(modules) > 10
    assert [module for module in modules if find_spec(module) is None] == []
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert set(re.findall(r"`make ([\w-]+)", PROSE)) <= set(targets)


def test_sections_of_configs_load(tmp_path):
    for block in BLOCKS:
        if way_to_run(block) is frames.sections and "my_data:" not in block.text:  # which needs the page's module
            load_config(frames.completed(block, tmp_path / "sections.yaml"))


def test_commands_that_install_name_targets_and_extras_that_exist():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for words in COMMANDS:
        if words[0] == "make":
            assert f"\n{words[1]}:" in (ROOT / "Makefile").read_text()
        if words[0] == "pip":
            assert set(re.findall(r"\[(\w+)\]", " ".join(words))) <= set(extras)
