"""The first exchange with the other workers of a run: do all run the same thing, and which of them share the run folder?"""

import hashlib
import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

import torch

from disttrain.component import UserError
from disttrain.config import RunConfig, dump
from disttrain.process.rank_info import RankInfo
from disttrain.process.start import choose_device, start_cpu, start_world
from disttrain.recording.output import RunFolder, unused_directory
from disttrain.worlds import ElasticWorld, TorchWorld, World


@dataclass(frozen=True)
class Meeting:
    world: TorchWorld
    folder: RunFolder
    members: Callable[[], list[int]]
    """Returns the workers that write to the same run folder as this one."""
    token: str
    """A token that is equal on all workers and different in every start."""
    resumes: bool
    """Whether to resume from a checkpoint, if there is one."""


def meet(config: RunConfig, info: RankInfo) -> Meeting:
    """Connects this worker to the others, and agrees with them on worker 0's run folder. All raise the same UserError."""
    config.check_world(info.world_size)
    if info.max_restarts and config.run.directory is None:
        raise UserError("restarts continue the run in its folder, so they need one: set run.directory")
    launch = config.launch
    start_cpu(launch.threads, info.local_world_size)
    world = start_world(info, launch.backend, launch.device != "cpu", launch.interface, launch.timeout, launch.debug)
    world.device = choose_device(launch.device, world, info)
    directory = config.run.directory or ""
    if not directory and world.rank == 0:  # worker 0 alone makes a new one
        directory = str(unused_directory(str(config.run.name)))
    everybody = world.exchange_facts(_identity(config, world.elastic) | {"directory": directory})
    _refuse_difference(everybody)
    folder, token = RunFolder(Path(everybody[0]["directory"])), everybody[0]["token"]
    if isinstance(world, ElasticWorld):  # the launcher has made the folder for the workers that it starts
        return Meeting(world, RunFolder(Path(directory)), world.neighbours, token, config.training.resume == "auto")
    resumes = config.training.resume == "auto" or info.restarts > 0
    members = _claim_together(world, folder, token, resumes, [facts["host"] for facts in everybody])
    return Meeting(world, folder, lambda: members, token, resumes)


def _identity(config: RunConfig, elastic: bool) -> dict[str, Any]:
    return {
        "config": hashlib.sha256(dump(config.in_new_folder() if elastic else config).encode()).hexdigest()[:16],
        "torch": torch.__version__,
        "disttrain": version("disttrain"),
        "host": socket.gethostname(),
        "token": secrets.token_hex(4),
    }


def _refuse_difference(everybody: list[dict[str, Any]]) -> None:
    first = everybody[0]
    for name in ("config", "torch", "disttrain"):
        for rank, facts in enumerate(everybody):
            if facts[name] != first[name]:
                raise UserError(f"workers 0 and {rank} differ in {name}: {first[name]} on {first['host']}, "
                                f"{facts[name]} on {facts['host']}")  # fmt: skip


def _claim_together(world: TorchWorld, folder: RunFolder, token: str, resumes: bool, hosts: list[str]) -> list[int]:
    """Creates the run folder on every host, once. Returns the workers that share this worker's folder: those that see a file."""
    sign = folder.path / f".start-{token}"
    told_alike(world, lambda: folder.claim(resumes), acts=world.rank == 0)
    if world.rank == 0:
        sign.touch()
    world.exchange_facts({})  # the file is there
    sees = world.exchange_facts({"sees": sign.exists()})
    places = ["worker 0's folder" if facts["sees"] else host for facts, host in zip(sees, hosts, strict=True)]
    members = [rank for rank, place in enumerate(places) if place == places[world.rank]]
    told_alike(world, lambda: folder.claim(resumes), acts=members[0] == world.rank != 0)
    sign.unlink(missing_ok=True)
    return members


def told_alike(world: World, act: Callable[[], Any], acts: bool) -> Any:
    """Calls ``act`` on some workers, and returns worker 0's result. If one raises a UserError, every worker does."""
    answer = {"result": None, "complaint": ""}
    try:
        answer["result"] = act() if acts else None
    except UserError as error:
        answer["complaint"] = str(error)
    everybody = world.exchange_facts(answer)
    for each in everybody:
        if each["complaint"]:
            raise UserError(each["complaint"])
    return everybody[0]["result"]
