"""The file that each worker adds to a Trainer's checkpoint, and the workers' agreement on what to resume from.

The Trainer of transformers or Lightning saves only worker 0's model and optimizer. But each worker has the strategy's state, and
its own weights and optimizer state if those differ between workers. Our hooks write that on each worker's own disk, so a
checkpoint costs the link nothing. What is equal on the workers of a host is in the first one's file alone. Paths may be URLs that
fsspec knows, as Lightning's may.
"""

import re
import socket
from dataclasses import dataclass, field
from typing import Any

import torch
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from disttrain.core.errors import UserError
from disttrain.worlds.world import World

ACCOUNTS = "accounts"
"""The key of a file's step, bytes and seconds. The other keys are ``Attachment.state_dict()``'s. They are absent once training
has ended, and the workers' models have been merged into one."""
EQUAL_TO = "equal_to"
"""The key of the worker whose file has the rest of this one's state."""


@dataclass(frozen=True)
class Saved:
    """A worker's own state, as found in a checkpoint; by default nothing, because there was nothing to keep."""

    state: dict[str, Any] = field(default_factory=dict)
    accounts: dict[str, Any] = field(default_factory=dict)
    missing: str = ""
    """The reason why the worker cannot go on exactly as it was."""
    damage: str = ""
    """The error text if the file exists but cannot be read. A missing file only loses the state; a damaged one stops the run."""


def write(path: str, state: dict[str, Any], accounts: dict[str, Any]) -> None:
    """Writes a worker's file, and its folder if need be. A reader never sees half of it."""
    files, place = url_to_fs(path)
    files.makedirs(place.rpartition("/")[0], exist_ok=True)
    with files.open(f"{place}.partial", "wb") as file:
        torch.save(state | {ACCOUNTS: accounts}, file)
    files.mv(f"{place}.partial", place)


def remove(path: str) -> None:
    files, place = url_to_fs(path)
    if files.exists(place):
        files.rm_file(place)


def read(path: str, step: int | None) -> Saved:
    """Returns the content of a worker's file, if it is of ``step`` or that is None.

    It raises nothing, because the other workers must learn of a failure too.
    """
    saved = _read(path, step)
    if EQUAL_TO not in saved.state:
        return saved
    own = dict(saved.state)
    first = _read(re.sub(r"\d+(?=\.pt$)", str(own.pop(EQUAL_TO)), path), step)
    if not first.state:
        return Saved(accounts=saved.accounts, missing=first.missing, damage=first.damage)
    return Saved(first.state | own | {"strategy": first.state["strategy"] | own["strategy"]}, saved.accounts)


def is_of_a_replica(path: str) -> bool:
    """Returns whether a sharded Trainer has written a file while each host had a model. Only then has it an arrangement."""
    return "arrangement" in _read(path, None).state.get("driver", {})


def _read(path: str, step: int | None) -> Saved:
    try:
        files, place = url_to_fs(path)
        if not files.exists(place):
            return Saved(missing=f"{path} is missing")
        if isinstance(files, LocalFileSystem):
            state = dict(torch.load(place, map_location="cpu", weights_only=True, mmap=True))
        else:
            with files.open(place, "rb") as file:
                state = dict(torch.load(file, map_location="cpu", weights_only=True))
        accounts = state.pop(ACCOUNTS, {})
        if step is not None and accounts.get("step", step) != step:
            return Saved(missing=f"{path} is of step {accounts['step']}")
        return Saved(state, accounts)
    except Exception as error:  # torch.load has no error of its own
        return Saved(damage=f"{path} cannot be read ({type(error).__name__})")


def agree(saved: Saved, step: int, world: World) -> Saved:
    """Returns ``saved`` if every worker has its own state. Otherwise all drop their states, and return the same reason.

    All workers must call it.

    Raises:
        UserError: on all workers, if they are at different steps, or if a file is damaged.
    """
    own = {"step": step, "missing": saved.missing, "damage": saved.damage, "worker": saved.state.get("worker")}
    everybody = world.exchange_metadata(own | {"host": socket.gethostname()})
    hosts = [f" on {each.get('host')}" if world.hosts.are_several else "" for each in everybody]
    for rank, each in enumerate(everybody):
        if each["step"] != everybody[0]["step"]:
            raise UserError(f"worker 0{hosts[0]} begins at step {everybody[0]['step']}, and worker {rank}{hosts[rank]} at step "
                            f"{each['step']}: resume from the same checkpoint on every host, and copy it to one "
                            "that lacks it")  # fmt: skip
        if each["damage"]:
            raise UserError(f"on worker {rank}{hosts[rank]}, {each['damage']}: resume from an earlier checkpoint, or delete this "
                            "file to go on from the checkpoint's model")  # fmt: skip
    reasons = [_mismatch_reason(each["worker"], rank, world.size) for rank, each in enumerate(everybody)]
    reasons += [each["missing"] + host for each, host in zip(everybody, hosts, strict=True) if each["missing"]]
    if len({each["worker"] is None for each in everybody}) > 1:
        reasons.append("only some workers have a state in the checkpoint")
    reason = next(filter(None, reasons), "")
    return Saved(accounts=saved.accounts, missing=reason) if reason else saved


def _mismatch_reason(saved_by: list[int] | None, rank: int, size: int) -> str:
    """Returns why a file that was ``saved_by`` a ``[rank, size]`` does not fit this worker, or "" if it does."""
    if saved_by is None or saved_by == [rank, size]:
        return ""
    if saved_by[1] != size:
        return f"the number of workers was {saved_by[1]} and is {size} now"
    return f"worker {rank} has found the file of worker {saved_by[0]}"
