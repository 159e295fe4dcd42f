"""The benchmarks of COSMOS inside a program's AdamW."""

import pytest

from simulations.benchmarks.swap import losses
from simulations.shared.places import ROOT


@pytest.mark.parametrize("name", losses.TABLES)
def test_the_page_has_the_tables_of_the_stored_outcomes(name):
    *_, table = losses.TABLES[name](losses.Study(may_train=False))
    assert table in (ROOT / "simulations/benchmarks/README.md").read_text()
