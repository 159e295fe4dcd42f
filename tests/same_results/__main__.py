"""Runs small trainings at two commits on this machine, and compares their weights, payloads and states bitwise.

    python -m tests.same_results                    the last commit against the working tree
    python -m tests.same_results 3c59eab HEAD -k co2

Each side runs its own copy of the trainings, so inner names may move in between. A commit that has none gets the working tree's.
The exit code is 1 if a result differs or is gone, or if a training fails.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.history import ROOT, HistoryError, extract

TRAININGS = ("tests/same_results/configs.py", "tests/same_results/sites.py")


def tree_of(commit, folder):
    """Returns a folder with a commit's code and trainings. None stands for the working tree."""
    if commit is None:
        return ROOT
    extract(commit, folder)
    if not (folder / "tests/same_results").exists():
        shutil.rmtree(folder / "tests")
        shutil.copytree(ROOT / "tests", folder / "tests", ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", folder)
    return folder


def train(tree, selection):
    """Runs a tree's trainings with that tree's package. Returns the finished pytest, and the digests by name."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    variables["PYTHONPATH"] = str(tree)
    with tempfile.NamedTemporaryFile("r") as digests:
        options = ["-m", "slow", "-k", selection, "--tb=short", f"--digests={digests.name}"]
        command = [sys.executable, "-m", "pytest", *TRAININGS, *options]
        done = subprocess.run(command, cwd=tree, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        return done, dict(line.split("\t") for line in digests)


def report(before, after):
    """Prints every result that is not equal. Returns whether all the earlier ones are."""
    equal = {name for name in before if before[name] == after.get(name)}
    for name in sorted((before.keys() | after.keys()) - equal):
        if name not in before:
            print(f"new, not compared: {name}")
        elif name not in after:
            print(f"gone: {name}")
        else:
            print(f"differs: {name}")
    print(f"{len(equal)} of {len(before)} results are equal.")
    return len(equal) == len(before)


def main():
    parser = argparse.ArgumentParser(
        "python -m tests.same_results", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("before", nargs="?", default="HEAD", help="the earlier commit; default: HEAD")
    parser.add_argument("after", nargs="?", help="the later commit; default: the working tree")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="selects trainings by name, as in pytest")
    options = parser.parse_args()
    names = (options.before, options.after or "the working tree")
    with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor() as threads:
        try:
            trees = [tree_of(options.before, Path(scratch, "before")), tree_of(options.after, Path(scratch, "after"))]
        except HistoryError as error:
            parser.error(str(error))
        print(f"Training with {names[0]} and with {names[1]}. All trainings take some minutes.", file=sys.stderr)
        runs, digests = zip(*threads.map(train, trees, [options.k] * 2), strict=True)
    for name, run in zip(names, runs, strict=True):
        if run.returncode == pytest.ExitCode.NO_TESTS_COLLECTED:
            parser.error(f"no training of {name} matches -k {options.k}: their names are in {' and '.join(TRAININGS)}")
        if run.returncode == pytest.ExitCode.USAGE_ERROR:
            parser.error(f"the trainings cannot start with {name}:\n{run.stdout.strip()}")
        if run.returncode:
            print(f"{run.stdout}\nTrainings have failed with {name}.", file=sys.stderr)
    if not report(*digests) or any(run.returncode for run in runs):
        sys.exit(1)


if __name__ == "__main__":
    main()
