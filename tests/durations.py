"""Stores how long each file of tests takes, and lets parallel runs begin with the longest, so that all workers end together."""

import json
from collections import Counter
from pathlib import Path

import pytest

FILE = Path(__file__).with_suffix(".json")
LEAST_SECONDS = 3
"""Shorter files are not stored, and keep their order."""
measured = {"quick": Counter(), "slow": Counter()}


def pytest_addoption(parser):
    parser.addoption("--store-durations", action="store_true", help=f"write the seconds of the files that ran into {FILE.name}")


def suite_of(keywords):
    return "slow" if "slow" in keywords else "quick"


def longest_first(items, stored):
    """Returns the tests by the stored seconds of their files. The tests of one file stay together, and in their order."""
    seconds = Counter()
    for file, suite in {(item.nodeid.partition("::")[0], suite_of(item.keywords)) for item in items}:
        seconds[file] += stored[suite].get(file, 0)
    return sorted(items, key=lambda item: -seconds[item.nodeid.partition("::")[0]])


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if hasattr(config, "workerinput"):
        items[:] = longest_first(items, json.loads(FILE.read_text()))


def pytest_runtest_logreport(report):
    measured[suite_of(report.keywords)][report.nodeid.partition("::")[0]] += report.duration


def pytest_sessionfinish(session):
    if not session.config.getoption("--store-durations") or hasattr(session.config, "workerinput"):
        return
    stored = json.loads(FILE.read_text())
    for suite, files in measured.items():
        known = sorted((stored[suite] | files).items())
        stored[suite] = {file: round(each) for file, each in known if each >= LEAST_SECONDS and (FILE.parents[1] / file).exists()}
    FILE.write_text(json.dumps(stored, indent=1) + "\n")
