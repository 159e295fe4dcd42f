"""Stores how long tests take, and lets parallel runs begin with the longest files, so that all processes end together.

`durations.json` has the seconds of each function, or of its line in `chosen.txt`. Slow tests are stored by file.
"""

import json
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
FILE = ROOT / "tests/durations.json"
STORED = json.loads(FILE.read_text())
CHOSEN = {line for line in (ROOT / "tests/chosen.txt").read_text().splitlines() if line and not line.startswith("#")}
measured = {"tests": Counter(), "slow files": Counter()}


def pytest_addoption(parser):
    parser.addoption("--store-durations", action="store_true", help=f"write the seconds of the tests that ran into {FILE.name}")


def pytest_configure(config):
    selects_cases = config.getoption("keyword") or config.getoption("lf", False) or any("::" in each for each in config.args)
    if config.getoption("--store-durations") and selects_cases:
        raise pytest.UsageError("--store-durations would store too little for a part of a file: name whole files")


def file_of(nodeid):
    return nodeid.partition("::")[0]


def name_of(nodeid):
    """Returns the line of `chosen.txt` that covers a case, or else the case's function."""
    function = nodeid.partition("[")[0]
    return next((name for name in (nodeid, file_of(nodeid)) if name in CHOSEN), function)


def key_of(test):
    """Returns the table and the name under which the seconds of a test, or of its report, are stored."""
    if "slow" in test.keywords:
        return "slow files", file_of(test.nodeid)
    return "tests", name_of(test.nodeid)


@cache
def source_of(file):
    return (ROOT / file).read_text() if (ROOT / file).exists() else ""


def exists(name):
    file, _, function = name.partition("[")[0].partition("::")
    if not function:
        return bool(source_of(file))
    return f"def {function.rpartition('::')[2]}(" in source_of(file)


def longest_first(items, stored):
    """Returns the tests by the stored seconds of their files. The tests of one file stay together, and in their order."""
    seconds = Counter()
    for table, name in sorted(set(map(key_of, items))):  # all processes must round their sums alike
        seconds[file_of(name)] += stored[table].get(name, 0)
    return sorted(items, key=lambda item: -seconds[file_of(item.nodeid)])


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if hasattr(config, "workerinput"):
        items[:] = longest_first(items, STORED)


def pytest_runtest_logreport(report):
    table, name = key_of(report)
    measured[table][name] += report.duration


def pytest_sessionfinish(session):
    if not session.config.getoption("--store-durations") or hasattr(session.config, "workerinput"):
        return
    if session.shouldfail or session.shouldstop or session.exitstatus == pytest.ExitCode.INTERRUPTED:
        session.config.get_terminal_writer().line("\nNo durations were stored, because the run has ended early.")
        return
    updated = {}
    for table, new in measured.items():
        known = STORED[table] | dict(new)
        updated[table] = {name: round(known[name], 2) for name in sorted(known) if exists(name)}
    FILE.write_text(json.dumps(updated, indent=1) + "\n")
