"""Turns the arguments ``strategy`` and ``settings`` of ``attach`` into the config of a strategy."""

import json
import os
from typing import Any

import torch.distributed as dist

from disttrain.core.component import Config
from disttrain.core.errors import UserError
from disttrain.core.following_defaults import notices_of
from disttrain.core.log import logger
from disttrain.core.settings.paths import Origin
from disttrain.core.settings.validation import from_tree
from disttrain.strategies import StrategyConfig
from disttrain.strategies.base import strategies
from disttrain.strategies.hints import FEDERATED_ALGORITHMS


def chosen(strategy: str | StrategyConfig, settings: dict[str, Any]) -> StrategyConfig:
    """Returns a strategy's config from its name and settings. A ConfigError names every mistake.

    The first process logs which defaults these settings have changed.
    """
    if isinstance(strategy, str) and strategy.endswith((".yaml", ".yml")):
        from disttrain.config import load_config

        strategy = load_config(strategy, counts_epochs=False).config.strategy
    if isinstance(strategy, str) and strategy in FEDERATED_ALGORITHMS and strategy not in strategies.names():
        raise UserError(
            f"{strategy} is a federated algorithm, which brings its own loop: call disttrain.federate(model, loss, data, "
            'join=LINE), or see `disttrain init federated`. For FedAvg in your loop, write attach(model, optimizer, "local_sgd", '
            "period=LOCAL_STEPS, samples=len(data), steps=STEPS, join=LINE), with a line of "
            "`disttrain new-run ADDRESS --private` and `disttrain invite`"
        )
    given = strategy.model_dump(mode="json") if isinstance(strategy, StrategyConfig) else {"name": strategy}
    # The round trip through JSON turns configs among the settings into plain values, as a file would have them.
    text = json.dumps({"strategy": given | settings}, default=lambda config: config.model_dump(mode="json"))
    config = from_tree(json.loads(text), Origin("attach()"), _Chosen).strategy
    if getattr(config, "inner", None) == "fsdp":
        raise UserError("strategy.inner=fsdp shards a model before its optimizer is built, which only a run with a config can: "
                        "remove inner and group_size, and call fully_shard with a row for each group in its mesh")  # fmt: skip
    if isinstance(strategy, StrategyConfig):  # its defaults stay defaults, which a resumed run may replace by its own
        config.model_fields_set.intersection_update({"name", *strategy.model_fields_set, *settings})
    rank = dist.get_rank() if dist.is_initialized() else int(os.environ.get("LOCAL_RANK", "0"))
    if rank == 0:
        as_written = strategy if isinstance(strategy, StrategyConfig) else config
        for notice in notices_of(as_written, "strategy"):
            logger.info(f"note: {notice}")
    return config


class _Chosen(Config):
    """A config with only a strategy, so that errors name keys as they do for a file: ``strategy.period``."""

    strategy: StrategyConfig
