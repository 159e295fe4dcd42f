"""The handshake before training: workers connect, check that they run the same thing, and find out who shares the run folder.

Every function here that takes a ``world`` is a collective: all workers must call it, in the same order.
"""

import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from disttrain.config import RunConfig
from disttrain.core.errors import UserError
from disttrain.core.settings.paths import by_dotted_key
from disttrain.driver.model_function import tokenizer_hashes
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.elastic_runs.worlds.entering import start_elastic_world
from disttrain.recording.run_folder import RunFolder, unused_directory
from disttrain.tasks.data import Corpus, DataConfig, Order
from disttrain.tasks.data.chat import read_template
from disttrain.tasks.data.tokenizer_files import BYTES, template_and_vocabulary
from disttrain.worlds import TorchWorld, World
from disttrain.worlds.process.differences import refuse_differences, refuse_other_versions
from disttrain.worlds.process.introduction import introduce, run_and_share
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import choose_device, start_cpu, start_world

HOST_SETTINGS = (
    "run.",
    "launch.interface",
    "launch.threads",
    "launch.timeout",
    "launch.emulated_sample_time",
    "launch.emulated_speeds",
    "training.compile",
    "training.precision",
    "training.gradient_accumulation",
    "strategy.offload",
    "checkpoint.keep",
    "recording.report",
    "recording.wandb",
    "recording.tensorboard",
    "data.path",
    "data.folders",
    "data.tokenizer",
    "data.chat_template",
    "model.gradient_checkpointing",
    "model.lora.base_dtype",
)
"""Prefixes of the config keys in which hosts may differ. Data may lie anywhere, because the samples themselves are compared."""
SHARED_DATA_KEYS = ("data.name", "data.sequence_length")
"""The keys of the section ``data`` that must be equal even on hosts with data of their own."""


@dataclass(frozen=True)
class Handshake:
    """The result of the handshake, for one worker."""

    world: World
    folder: RunFolder
    members: Callable[[], list[int]]
    """Returns the workers that write to the same run folder as this one."""
    token: str
    """A token that is equal on all workers and different in every start."""
    resumes: bool
    """Whether to resume from a checkpoint, if there is one."""


def meet(config: RunConfig, info: RankInfo, connected: TorchWorld | None = None) -> Handshake:
    """Connects this worker to the others, and opens the run folder, by default worker 0's. All raise the same UserError.

    The leader of a sharded worker passes a world that is ``connected`` already, and has its device.
    """
    config.check_world(info.world_size)
    if info.max_restarts and config.run.directory is None:
        raise UserError("restarts continue the run in its folder, so they need one: set run.directory")
    launch = config.launch
    if not info.meeting_point:
        launch.check_speeds(info.world_size)
    world = connected or _connect(config, info)
    directory = config.run.directory or ""
    if not directory and (world.rank == 0 or world.elastic):  # otherwise worker 0 makes a new one for all
        directory = str(unused_directory(str(config.run.name)))
    own = {"directory": directory, "token": secrets.token_hex(4), "restarts": info.restarts}
    where = {} if world.elastic else {"path": os.path.abspath(directory)}
    everybody = introduce(world, info.local_rank, **own, **where)
    try:
        refuse_other_settings(world, config)
        world.debug = launch.debug  # only now, because it adds messages
        world.device = world.device if connected else choose_device(launch.device, world, info)
    except UserError:
        if directory and not config.run.directory:
            Path(directory).rmdir()
        raise
    folder, token = RunFolder(Path(directory or everybody[0]["directory"])), everybody[0]["token"]
    if isinstance(world, ElasticWorld):
        if world.is_private:
            folder.make_private()
        if info.launcher == "none":  # a launcher has claimed the folder for the workers that it starts
            folder.claim(config.training.resume == "auto")
        return Handshake(world, folder, world.neighbours, token, config.training.resume == "auto")
    resumes = config.training.resume == "auto" or any(each["restarts"] for each in everybody)
    members = _claim_together(world, folder, token, resumes, [f"{each['host']}:{each['path']}" for each in everybody])
    return Handshake(world, folder, lambda: members, token, resumes)


def _connect(config: RunConfig, info: RankInfo) -> TorchWorld:
    launch = config.launch
    start_cpu(launch.threads, info.local_world_size)
    if info.meeting_point:
        return start_elastic_world(info, launch.backend, launch.timeout)
    return start_world(info, launch.backend, launch.device, launch.interface, launch.timeout)


def refuse_other_settings(world: World, config: RunConfig) -> None:
    refuse_other_versions(world)
    settings = shared_settings(config.in_new_folder() if world.elastic else config, world.elastic)
    fix = "Give every host the same config and overrides"
    if config.training.resume == "auto":
        fix += ". A host without a checkpoint cannot take a setting from the run's stored config, so set it to the run's value"
    refuse_differences(world, "settings", settings, fix)


def refuse_other_data(world: World, corpus: Corpus, order: Order) -> None:
    """Raises a UserError on all workers unless they have the same samples, and divide them in the same way."""
    samples = {"the data": f"hash {corpus.fingerprint[:16]}"}
    fix = "Give every host the same files and tokenizer; if each is to have its own data, start with training.own_data=true"
    refuse_differences(world, "data", samples, fix, about=corpus.description)
    parts = {"how they divide the data": f"hash {getattr(order, 'fingerprint', '')[:16]}"}
    refuse_differences(world, "order", parts, "Install the same version of numpy on every host")


def refuse_other_length(world: World, num_samples: int | None) -> None:
    """Raises a UserError on all workers unless a script's data sets are equally long; None is a stream or a DataLoader."""
    length = {"the data": "a stream or a DataLoader" if num_samples is None else f"{num_samples:,} samples"}
    fix = "Give run.shard() the whole data set on every worker; if each has data of its own, set training.own_data=true"
    refuse_differences(world, "data", length, fix)


def shared_settings(config: RunConfig, elastic: bool = False) -> dict[str, Any]:
    """Returns the settings that must be equal on all hosts, by their dotted keys."""
    settings = {
        key: value for key, value in by_dotted_key(config.model_dump(mode="json")).items() if not key.startswith(HOST_SETTINGS)
    }
    if config.training.own_data:
        settings = {key: value for key, value in settings.items() if not key.startswith("data.") or key in SHARED_DATA_KEYS}
    if elastic:  # the workers of other runs choose together
        del settings["launch.device"], settings["training.sharding"]
    if elastic and not config.strategy.build().replicated:
        settings = {key: value for key, value in settings.items() if not key.startswith("optimizer.")}
    if config.training.initial_weights is not None:  # all workers start from worker 0's
        settings["training.initial_weights"] = "a file"
    if (path := settings.get("model.path")) and any(Path(path).expanduser().glob("*config.json")):
        settings["model.path"] = "a folder"  # the models themselves are compared
    return settings


def _claim_together(world: TorchWorld, folder: RunFolder, token: str, resumes: bool, paths: list[str]) -> list[int]:
    """Creates the run folder once on every host. Returns the workers that share this worker's folder.

    Workers that see worker 0's marker file share its folder. The others are grouped by ``paths``, which name host and folder.
    """
    marker = folder.path / f".start-{token}"
    run_and_share(world, lambda: folder.claim(resumes), acts=world.rank == 0)
    if world.rank == 0:
        marker.touch()
    world.exchange_metadata({})  # a barrier: the marker file exists from here on
    sees = world.exchange_metadata({"sees": marker.exists()})
    places = ["worker 0's folder" if each["sees"] else path for each, path in zip(sees, paths, strict=True)]
    members = [rank for rank, place in enumerate(places) if place == places[world.rank]]
    run_and_share(world, lambda: folder.claim(resumes), acts=members[0] == world.rank != 0)
    marker.unlink(missing_ok=True)
    return members


def data_metadata(data: DataConfig) -> dict[str, str]:
    """Returns hashes of the vocabulary and chat template of a config's data. They reveal nothing of the samples."""
    template = read_template(getattr(data, "chat_template", None))
    if getattr(data, "tokenizer", None) == BYTES:
        return tokenizer_hashes(template, {str(byte): byte for byte in range(256)})
    with TemporaryDirectory() as folder, suppress(ValueError):  # there is no tokenizer
        data.export_tokenizer(Path(folder))
        own_template, vocabulary = template_and_vocabulary(Path(folder))
        return tokenizer_hashes(template or own_template, vocabulary)
    return {}
