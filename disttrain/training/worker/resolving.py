"""Resolves what a config leaves open when a run starts: a pretrained model's commit, and a needless ``auto``.

All workers must call the ``settle`` functions, which exchange worker 0's choice where the workers could differ.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from disttrain.config import RunConfig, load_config
from disttrain.core.errors import UserError
from disttrain.recording.run_folder import RunFolder
from disttrain.strategies import AutoConfig, DDPConfig
from disttrain.training.checkpoint.store import CheckpointError, CheckpointStore
from disttrain.training.worker.handshake import Handshake
from disttrain.worlds.process.introduction import run_and_share


def check_files(config: RunConfig) -> None:
    """Fetches the model's files and checks them and the data's, before workers start or wait for each other."""
    folder = None if config.run.directory is None else RunFolder(Path(config.run.directory))
    with_commit(config, folder).check_data()


def with_commit(config: RunConfig, folder: RunFolder | None) -> RunConfig:
    """Pins the model to the commit of the run in ``folder``, if there is one, or else to the newest commit."""
    if folder is None or not folder.config.is_file() or getattr(config.model, "path", None) is None:
        return config.pinned()
    return config.pinned(load_config(folder.config).config)


def settle_model(config: RunConfig, handshake: Handshake) -> RunConfig:
    """Pins a pretrained model to worker 0's commit. A resumed run keeps the commit with which it began."""
    if getattr(config.model, "path", None) is None:
        return config
    metadata: dict[str, Any] = {"revisions": {}, "obstacle": ""}
    saved = None if handshake.world.elastic else saved_section(handshake, "model")
    try:
        if handshake.world.rank == 0:
            folder = handshake.folder if handshake.resumes else None
            if saved is not None and saved["name"] == config.model.name and not handshake.folder.config.is_file():
                model = config.model.pinned(type(config.model).model_validate_json(json.dumps(saved)))
            else:
                model = with_commit(config, folder).model
            metadata["revisions"] = model.model_dump(include={"revision", "base_revision"})
    except UserError as error:
        metadata["obstacle"] = str(error)
    first = handshake.world.exchange_metadata(metadata)[0]  # not `run_and_share`: elastic runs keep one answer per set of keys
    if first["obstacle"]:
        raise UserError(first["obstacle"])
    return config.model_copy(update={"model": config.model.model_copy(update=first["revisions"])})


def resolve(config: RunConfig, handshake: Handshake) -> RunConfig:
    """Returns the resolved config, which the run uses and writes to its folder."""
    return settle_strategy(settle_model(config, handshake), handshake)


def settle_strategy(config: RunConfig, handshake: Handshake) -> RunConfig:
    """Replaces ``auto`` where it has nothing to choose: for one worker, and in a resumed run whose folder names a strategy.

    Earlier releases have chosen before the first step, and written that choice into the folder.
    """
    auto, world = config.strategy, handshake.world
    if not isinstance(auto, AutoConfig) or world.elastic:
        return config
    strategy = run_and_share(world, lambda: strategy_of(handshake.folder), acts=handshake.resumes and world.rank == 0)
    if strategy is None:
        strategy = saved_section(handshake, "strategy")
    if strategy is None and world.size == 1:
        strategy = DDPConfig(buffers=auto.buffers, find_unused_parameters=auto.find_unused_parameters).model_dump(mode="json")
    if strategy is None or strategy["name"] == auto.name:
        return config
    return type(config).model_validate_json(json.dumps(config.model_dump(mode="json") | {"strategy": strategy}))


def strategy_of(folder: RunFolder) -> dict[str, Any] | None:
    return load_config(folder.config).config.strategy.model_dump(mode="json") if folder.config.exists() else None


def saved_section(handshake: Handshake, section: str) -> dict[str, Any] | None:
    """Returns a section of the config in any host's newest checkpoint. Only the first host has a config.yaml, and may be lost."""
    if not handshake.resumes:
        return None
    store, own = CheckpointStore(handshake.folder.checkpoints, 0, lambda: [0], token=""), None  # only to read
    for step in () if handshake.world.rank == 0 and handshake.folder.config.is_file() else store.steps():
        with suppress(CheckpointError, UserError, KeyError):  # resuming reports it
            own = own or store.shared(step)["config"][section]
    return next(filter(None, (each["saved"] for each in handshake.world.exchange_metadata({"saved": own}))), None)
