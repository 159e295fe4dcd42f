from types import SimpleNamespace

import pytest

from tests.durations import CHOSEN, STORED, name_of
from tests.tiers import BUDGET_SECONDS, CHEAP_SECONDS, COLLECTED, quick_seconds, tier_of

SECONDS = {"a.py::cheap": 0.04, "a.py::costly": 5, "tests/optim/test_cosmos.py": 3}


def item(nodeid, marker=None, fixtures=()):
    return SimpleNamespace(nodeid=nodeid, get_closest_marker=lambda name: name == marker, fixturenames=fixtures)


@pytest.fixture
def collected(request):
    if request.config.getoption("file_or_dir") or request.config.getoption("lf", False):
        pytest.skip("this needs all tests to be collected: run `make test`, or `pytest -k test_tiers`")
    return request.config.stash[COLLECTED]


def test_the_quick_tier_is_within_its_budget(collected):
    seconds = quick_seconds(collected, STORED["tests"])
    assert 0 < seconds <= BUDGET_SECONDS, "store the durations of new tests, or choose smaller runs in tests/chosen.txt"


def test_every_chosen_test_is_in_the_quick_tier(collected):
    assert not CHOSEN - {name_of(each.nodeid) for each in collected if each.get_closest_marker("quick")}


def test_every_chosen_test_is_measured():
    assert not CHOSEN - STORED["tests"].keys(), "run these with --store-durations"


@pytest.mark.parametrize(
    ("test", "tier"),
    [
        (item("a.py::new"), "quick"),
        (item("a.py::cheap[1]"), "quick"),
        (item("a.py::costly[1]"), "medium"),
        (item("a.py::new", fixtures=["workers", "server"]), "medium"),
        (item("a.py::cheap", "slow"), "slow"),
        (item("a.py::cheap", "timed"), "slow"),
        (item("tests/optim/test_cosmos.py::any", fixtures=["server"]), "quick"),
    ],
)
def test_the_rule_of_tiers(test, tier):
    assert tier_of(test, SECONDS) == tier


def test_the_budget_counts_each_quick_function_once_and_new_ones_too():
    names = ["a.py::cheap[1]", "a.py::cheap[2]", "a.py::costly", "a.py::new", "tests/optim/test_cosmos.py::any"]
    assert quick_seconds(map(item, names), SECONDS) == pytest.approx(0.04 + CHEAP_SECONDS + 3)
