"""Settles what a config leaves open when a run starts, the same on all workers."""

import json
from typing import Any

from disttrain.config import RunConfig, load_config
from disttrain.recording.output import RunFolder
from disttrain.strategies import AutoConfig, DDPConfig
from disttrain.training.meeting import Meeting, told_alike
from disttrain.training.revision import settle_model


def settle(config: RunConfig, meeting: Meeting) -> RunConfig:
    """Returns the config that the run records."""
    return settle_strategy(settle_model(config, meeting), meeting)


def settle_strategy(config: RunConfig, meeting: Meeting) -> RunConfig:
    """Replaces ``auto`` where it has nothing to choose: for one worker, and in a resumed run whose folder names a strategy.

    Earlier releases have chosen before the first step, and written that choice into the folder.
    """
    auto, world = config.strategy, meeting.world
    if not isinstance(auto, AutoConfig) or world.elastic:
        return config
    strategy = told_alike(world, lambda: strategy_of(meeting.folder), acts=meeting.resumes and world.rank == 0)
    if strategy is None and world.size == 1:
        strategy = DDPConfig(buffers=auto.buffers, find_unused_parameters=auto.find_unused_parameters).model_dump(mode="json")
    if strategy is None or strategy["name"] == auto.name:
        return config
    return type(config).model_validate_json(json.dumps(config.model_dump(mode="json") | {"strategy": strategy}))


def strategy_of(folder: RunFolder) -> dict[str, Any] | None:
    return load_config(folder.config).config.strategy.model_dump(mode="json") if folder.config.exists() else None
