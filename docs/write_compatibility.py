"""Writes the table of strategies in compatibility.md, by asking the checks that a run makes.

`make reference` runs it. The rest of that page is written by hand.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from disttrain.config.schema import check_strategy
from disttrain.strategies import StrategyConfig, strategies
from disttrain.strategies.needs import ONLY_MEANS, refuse_unmet

PAGE = Path(__file__).with_name("compatibility.md")
TABLE = re.compile(r"^\| strategy \|.*\n(?:\|.*\n)+", re.MULTILINE)


def _with(config: StrategyConfig, **settings: Any) -> StrategyConfig:
    return type(config).model_validate(dict(config) | settings)


COLUMNS: dict[str, Callable[[StrategyConfig], object]] = {
    "own loop": lambda config: config.build(),
    "`--elastic`": lambda config: config.check_elastic(),
    "private": lambda config: (config.check_elastic(), refuse_unmet(config.needs(), ONLY_MEANS)),
    "compressor": lambda config: _with(config, compressor={"name": "int8"}),
    "groups": lambda config: _with(config, group_size=2),
    "sharded": check_strategy,
    "other workers": lambda config: config.check_world(3),
}


def _works(check: Callable[[StrategyConfig], object], config: StrategyConfig) -> str:
    try:
        check(config)
    except ValueError:
        return "no"
    return "yes"


def compatibility() -> str:
    """Returns the page with today's table."""
    ours = [name for name in strategies.names() if strategies[name].__module__.startswith("disttrain.strategies.")]
    rows = [[f"`{name}`", *(_works(check, strategies[name]()) for check in COLUMNS.values())] for name in ours]
    lines = [["strategy", *COLUMNS], ["---"] * (1 + len(COLUMNS)), *rows]
    before, after = TABLE.split(PAGE.read_text(encoding="utf-8"))
    return before + "".join(f"| {' | '.join(line)} |\n" for line in lines) + after


if __name__ == "__main__":
    PAGE.write_text(compatibility(), encoding="utf-8")
