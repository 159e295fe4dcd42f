"""Gives each test the marker of its tier. The first rule that applies decides:

1. A test with the marker ``slow``, ``timed`` or ``ray`` is *slow*.
2. The tests in `chosen.txt` are *quick*.
3. A function is *medium* if it uses the kit's processes, or if all its cases together have taken more than ``CHEAP_SECONDS``.
4. All other tests are *quick*, also those that were never measured.

``pytest --store-durations FILE`` measures the tests of a file.
"""

import pytest
from hypothesis import is_hypothesis_test, settings

from tests.durations import CHOSEN, STORED, file_of, measured, name_of

CHEAP_SECONDS = 0.05
BUDGET_SECONDS = 420
"""For all quick tests. Two or three processes share them, and each needs up to 50 seconds more to start and end."""
FEWEST_EXAMPLES = 10
COLLECTED = pytest.StashKey[list]()
"""All collected tests, before those of other tiers are deselected."""


def pytest_addoption(parser):
    parser.addoption("--all-examples", action="store_true", help="let hypothesis draw all examples, not a quarter of them")


def is_property_of_compressors(item):
    return item.nodeid.startswith("tests/compression/") and is_hypothesis_test(item.function)


def tier_of(item, stored):
    if any(map(item.get_closest_marker, ("slow", "timed", "ray"))):
        return "slow"
    name = name_of(item.nodeid)
    if name in CHOSEN:
        return "quick"
    if "server" in item.fixturenames or stored.get(name, 0) > CHEAP_SECONDS:
        return "medium"
    return "quick"


def quick_seconds(items, stored):
    """Returns the stored duration of the quick tier. A function that was never measured counts as ``CHEAP_SECONDS``."""
    names = {name_of(item.nodeid) for item in items if tier_of(item, stored) == "quick"}
    return sum(stored.get(name, CHEAP_SECONDS) for name in names)


@pytest.hookimpl(tryfirst=True)  # before pytest selects by marker
def pytest_collection_modifyitems(config, items):
    config.stash[COLLECTED] = list(items)
    for item in items:
        item.add_marker(tier_of(item, STORED["tests"]))
    if not config.getoption("--all-examples"):
        functions = {item.function for item in items if not is_property_of_compressors(item)}
        for function in filter(is_hypothesis_test, functions):
            draw_fewer_examples(function)


def draw_fewer_examples(test):
    """Lets a property draw a quarter of its examples, and at least ``FEWEST_EXAMPLES``. Explicit examples all stay."""
    own = test._hypothesis_internal_use_settings  # a profile would not reach a test that has settings of its own
    fewer = min(own.max_examples, max(FEWEST_EXAMPLES, own.max_examples // 4))
    test._hypothesis_internal_use_settings = settings(own, max_examples=fewer)


def pytest_terminal_summary(terminalreporter, config):
    """Names the new tests that are not cheap, so that they do not stay in the quick tier unnoticed."""
    if config.getoption("--store-durations") or config.getoption("--all-examples"):
        return
    costly = [name for name, seconds in measured["tests"].items() if seconds > CHEAP_SECONDS and name not in STORED["tests"]]
    if costly:
        files = sorted({file_of(name) for name in costly})
        terminalreporter.line(f"Some new tests are not cheap. Run: .venv/bin/pytest --store-durations {' '.join(files)}")
