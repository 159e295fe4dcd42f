"""Sharding, the hub and privacy are properties of a world. A strategy gets them without asking which kind it is in."""

import ast
from pathlib import Path

import pytest

import disttrain.strategies

FOLDER = Path(disttrain.strategies.__file__).parent
OF_LATE_ROUNDS = ("auto/", "thin_link/late_rounds.py", "co2/long_rounds.py")
SHARDING = {"sharded", "is_sharded", "is_joined", "is_leader", "ShardedWorld", "ShardedPart", "ShardGroup"}


def files_that_read(names):
    found = set()
    for path in FOLDER.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            name = getattr(node, "attr", None) or getattr(node, "id", None)
            if name in names and isinstance(node.ctx, ast.Load):
                found.add(path.relative_to(FOLDER).as_posix())
    return found


@pytest.mark.parametrize("names", [SHARDING, {"is_private"}])
def test_no_strategy_asks_whether_it_is_sharded_or_private(names):
    assert not files_that_read(names)


def test_only_auto_co2_and_late_rounds_ask_whether_the_run_is_elastic():
    asking = files_that_read({"elastic", "is_elastic", "ElasticWorld", "hub_of"})
    assert "thin_link/late_rounds.py" in asking
    assert all(each.startswith(OF_LATE_ROUNDS) for each in asking), asking


def test_a_new_strategy_meets_at_most_thirty_public_members():
    [body] = [each.body for each in ast.parse((FOLDER / "base.py").read_text()).body if getattr(each, "name", "") == "Strategy"]
    names = [each.target.id if isinstance(each, ast.AnnAssign) else getattr(each, "name", "_") for each in body]
    assert 20 < len([name for name in names if name[0] != "_"]) <= 30
