from pathlib import Path

import pytest

import disttrain
from tests.history import ROOT
from tests.same_results.digests import digest


def pytest_addoption(parser):
    parser.addoption("--digests", type=Path, help="the file to which the trainings append their results")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Fails a training that skips, because it would drop out of the comparison unnoticed."""
    report = yield
    if report.skipped and "record" in item.fixturenames:
        report.outcome = "failed"
        report.longrepr = f"a training must not skip: {report.longrepr}"
    return report


@pytest.fixture
def record(request):
    """``record(training, weights=…, states=…)`` hands a training's results to the comparison."""
    assert Path(disttrain.__file__).parents[1] == ROOT, "the installed package hides that of this commit"
    path = request.config.getoption("--digests")
    assert path, "run these trainings by `python -m tests.same_results`"

    def write(training, **results):
        with path.open("a") as file:
            for kind, value in results.items():
                assert len(value), f"{training} has no {kind}"
                file.write(f"{training}, {kind}\t{digest(value)}\n")

    return write
