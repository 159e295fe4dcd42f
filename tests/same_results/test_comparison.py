"""The comparison of two commits, in a repository that holds a copy of the working tree."""

import shutil
import subprocess
import sys

import pytest
import torch

from tests.history import ROOT
from tests.same_results.__main__ import main, report
from tests.same_results.digests import digest


@pytest.fixture
def repository(tmp_path):
    for name in ("disttrain", "tests"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
    for command in (["init"], ["add", "."], ["commit", "--message", "Begin"]):
        subprocess.run([*git, *command], cwd=tmp_path, check=True, capture_output=True)
    return tmp_path


def compare(repository, *arguments):
    command = [sys.executable, "-m", "tests.same_results", *arguments]
    return subprocess.run(command, cwd=repository, capture_output=True, text=True)


@pytest.mark.slow
def test_a_change_of_the_coder_shows_in_the_trainings_that_use_it(repository):
    with (repository / "disttrain/compression/row_column/row_blocks.py").open("a") as file:
        file.write("SPACING[3] *= 1.01\n")
    done = compare(repository, "-k", "test_processes[ef21] or test_processes[gossip]")
    differences = [f"differs: 2 processes, ef21, {kind}" for kind in ("payloads", "states", "weights")]
    assert done.stdout.splitlines() == [*differences, "3 of 6 results are equal."], done.stderr
    assert done.returncode == 1


@pytest.mark.timed  # it runs all trainings twice, side by side
def test_no_training_depends_on_a_clock(repository):
    done = compare(repository)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_result_that_is_gone_fails_and_a_new_one_is_named(capsys):
    assert report({"a": "1"}, {"a": "1", "b": "2"})
    assert capsys.readouterr().out == "new, not compared: b\n1 of 1 results are equal.\n"
    assert not report({"a": "1", "b": "2"}, {"a": "1"})
    assert capsys.readouterr().out == "gone: b\n1 of 2 results are equal.\n"


def test_an_unknown_commit_is_refused(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["same_results", "no-such-commit"])
    with pytest.raises(SystemExit, match="2"):
        main()
    assert "cannot read the commit no-such-commit" in capsys.readouterr().err


def test_a_digest_sees_the_last_bit_of_a_nested_tensor_and_no_order_of_keys():
    one = torch.ones(5000)
    other = one.clone()
    other[2500] += torch.finfo().eps
    assert digest({"a": [one], 0: None}) == digest({0: None, "a": [one.clone()]})
    assert digest({"a": [one]}) != digest({"a": [other]})
