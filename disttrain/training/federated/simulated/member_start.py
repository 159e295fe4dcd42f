"""Prepares one of a launcher's processes for its share of the members of a federated run without a server."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from disttrain.config import LoadedConfig, load_config
from disttrain.core.errors import UserError
from disttrain.recording.commands import directory_override
from disttrain.worlds.process.rank_info import RankInfo

CLIENTS = "federated.clients"


def config_of_process(path: str, overrides: Sequence[str], workers: int | None, info: RankInfo) -> LoadedConfig:
    """Returns the config with the number of members, and with a folder of its own for each process, because any may be lost.

    A config file's clients are meant for a simulation, and may be thousands. Only the command line starts more than one for each
    process.
    """
    given = load_config(path, overrides)
    assert given.config.federated is not None
    clients, is_typed = given.config.federated.clients, given.origins.get(CLIENTS) == "command line"
    if workers and is_typed and workers != clients:
        raise UserError(f"--workers {workers} and {CLIENTS}={clients} both count the members: leave out one of them")
    members = workers or (clients if is_typed else info.world_size)
    if members < info.world_size:
        raise UserError(f"{members} members are too few for {info.world_size} processes: use --workers {info.world_size} or more")
    own = [f"{CLIENTS}={members}"]
    if info.rank and (directory := given.config.run.directory) is not None:
        own.append(directory_override(Path(f"{Path(directory)}-{info.rank}")))
    keys = {each.partition("=")[0] for each in own}
    loaded = load_config(path, [*(each for each in overrides if each.partition("=")[0] not in keys), *own])
    if workers or members == clients:
        return loaded
    notice = f"each process is one member, so {CLIENTS} is {members}, and not {clients}; --workers starts more"
    return replace(loaded, notices=(*loaded.notices, notice))
