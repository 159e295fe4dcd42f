"""The sites of an elastic run merge the buffers that training changes, and nobody takes a diverged site's."""

import pytest
import torch

from tests.integrations import sites
from tests.integrations.sites import STEPS, line, together

__all__ = ["line"]
STRATEGIES = {
    "co2": {"period": 8},
    "thin_link": {"period": 8, "waits": False, "fragments": 3},
    "local_sgd": {"period": 8},
    "quantized": {},
}


@pytest.fixture(autouse=True)
def with_buffers(monkeypatch):
    plain = sites.network

    def network(*arguments):
        model = plain(*arguments)
        model.register_buffer("book", torch.zeros(4))
        model.register_buffer("owner", torch.tensor(0))
        model.register_buffer("constant", torch.ones(1_000_000))
        return model

    monkeypatch.setattr(sites, "network", network)


def writing(number, value, seen):
    """Makes a site's training overwrite the buffers, unless ``value`` is None. ``seen`` gets what it finds there before."""

    def write(site, batch):
        seen.append((float(site.model.book[0]), int(site.model.owner)))
        if value is not None:
            site.model.book.fill_(value + site.step / 1000)
            site.model.owner.fill_(100 * number + site.step)

    return write


def seen_by_sites(line, name, *values):
    seen = [[] for _ in values]
    settings = {"strategy": name, **STRATEGIES[name]}
    ended = together(line, *({"harm": writing(1 + n, value, seen[n]), **settings} for n, value in enumerate(values)))
    assert [(site.error, site.step) for site in ended] == [(None, STEPS)] * len(values)
    assert len({site.digest for site in ended}) == 1
    assert all(site.exchange.traffic.wire_bytes < 10_000_000 for site in ended)  # the constant goes only into a snapshot
    return seen


@pytest.mark.parametrize("name", ["co2", *(pytest.param(name, marks=pytest.mark.slow) for name in list(STRATEGIES)[1:])])
def test_a_site_gets_the_buffers_of_the_first_one_that_changes_them(line, name):
    idle, first, second = seen_by_sites(line, name, None, 1.0, 2.0)
    assert any(int(book) == 1 and owner // 100 == 2 for book, owner in idle)
    assert any(int(book) == 1 and owner // 100 == 2 for book, owner in second[8:])
    assert all(int(book) == 1 for book, _ in first[-8:])


@pytest.mark.parametrize("value", [torch.nan, pytest.param(1e9, marks=pytest.mark.slow)])
def test_a_diverged_sites_floats_are_left_out(line, value):
    _, spoiled, _ = seen = seen_by_sites(line, "co2", None, value, 2.0)
    assert not spoiled[-1][0] < 1
    assert {int(book) for book, _ in seen[0]} == {0, 2}
