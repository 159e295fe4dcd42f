"""Writes compatibility.md, the table of what works with what, by asking the checks that a run makes.

`make reference` runs it.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from disttrain.config.schema import check_strategy
from disttrain.strategies import StrategyConfig, strategies
from disttrain.strategies.needs import ONLY_MEANS, refuse_unmet

PAGE = Path(__file__).with_name("compatibility.md")
INTRODUCTION = """\
# What works with what

Each strategy is shown with its default settings. `docs/write_compatibility.py` writes this page by trying each combination on
the checks that a run makes.

"""
NOTES = """
- **Own loop:** [`Run`](own_loop.md) and [`attach`](trainers.md). `one_byte` needs a loop that
  gives the optimizer a closure, so no Trainer runs it.
- **`--elastic`:** the same holds for a script's `join=`, except that `attach(join=…)` refuses `one_byte`.
- **Private:** [an elastic run whose sites see only means](privacy.md#a-private-run-of-scripts).
- **Groups:** `group_size`, for workers with a fast network between them. Groups cannot be elastic. Strategies with
  gradients, `co2` and `gossip` [form them by hosts](cluster.md#start-a-run).
- **Other workers:** [resuming with more or fewer workers](cluster.md#replace-a-host). A Trainer then begins the strategy anew.
- **float16:** every strategy takes a GradScaler, except under FSDP.
- **Optimizers:** [any of them](strategies.md#optimizers).
- **Sharded:** [`training.sharding=fsdp`](sharding.md), with every optimizer. A sharded Trainer needs `join=`
  for rounds and gossip. [A full shard](sharding.md#a-full-shard) takes the strategies that average gradients, without a delay.
- **[DeepSpeed](deepspeed.md)** takes the strategies that average gradients in every step, without a delay.
- **FSDP1** is refused: [switch to FSDP2](sharding.md#from-deepspeed-or-fsdp1).
- **`auto`** is `thin_link` with rounds that fit the link. If the link carries about 2 bits for each parameter and step, or more,
  it averages gradients instead, except in elastic runs and [a few other cases](strategies.md#let-auto-choose).
- **Federated algorithms** are not strategies. They run [from a config](federated.md) or
  [by `federate`](federated.md#your-own-model), between real sites or simulated, and not under `Run` or `attach`.
"""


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
    ours = [name for name in strategies.names() if strategies[name].__module__.startswith("disttrain.strategies.")]
    rows = [[f"`{name}`", *(_works(check, strategies[name]()) for check in COLUMNS.values())] for name in ours]
    lines = [["strategy", *COLUMNS], ["---"] * (1 + len(COLUMNS)), *rows]
    return INTRODUCTION + "".join(f"| {' | '.join(line)} |\n" for line in lines) + NOTES


if __name__ == "__main__":
    PAGE.write_text(compatibility(), encoding="utf-8")
