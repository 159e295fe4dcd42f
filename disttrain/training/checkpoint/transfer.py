"""Sends files of a checkpoint to the hosts that lack them, from disk to disk, with little memory."""

import re
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple

import torch

from disttrain.core.errors import UserError
from disttrain.core.formatting import readable_bytes
from disttrain.core.log import logger
from disttrain.training.checkpoint.store import CheckpointError, verify
from disttrain.worlds import World
from disttrain.worlds.one_sender import sent_by
from disttrain.worlds.shard_group import Value

PIECE_BYTES = 2**23
"""All workers meet after each piece, so none waits longer than a piece takes."""
SECONDS_BETWEEN_MEETINGS = 1.0
PLAIN_NAME = re.compile(r"[a-z0-9-]+\.pt")


class FileTransfer(NamedTuple):
    name: str
    entry: Mapping[str, Any]
    """The file's size and SHA-256."""
    sender: int
    receivers: Collection[int]


def transfer(transfers: Sequence[FileTransfer], source: Path, target: Path, world: World) -> None:
    """Copies files from their senders' ``source`` folders to their receivers' ``target`` folders. All workers must call it.

    If any host cannot read or write, all raise a UserError that names it.
    """
    if odd := [each.name for each in transfers if not PLAIN_NAME.fullmatch(each.name)]:
        raise UserError(f"a host's checkpoint lists {odd[0]!r}, which is not one of its files: remove that checkpoint")
    if num_bytes := sum(each.entry["bytes"] for each in transfers if world.rank in each.receivers):
        logger.info(
            f"{socket.gethostname()} lacks files of the checkpoint, and gets {readable_bytes(num_bytes)} from other hosts"
        )
    for each in transfers:
        _send_file(each, source / each.name, target / each.name, world)


def _send_file(transfer: FileTransfer, source: Path, target: Path, world: World) -> None:
    size, receives = transfer.entry["bytes"], world.rank in transfer.receivers
    for start in range(0, size, PIECE_BYTES):
        piece, fault = torch.zeros(min(PIECE_BYTES, size - start), dtype=torch.uint8, device="cpu"), ""
        try:
            if world.rank == transfer.sender:
                with source.open("rb") as file:
                    file.seek(start)
                    file.readinto(piece.numpy().data)
        except OSError as error:
            fault = f"cannot read {source}: {error.strerror}. Mend its disk"
        piece = sent_by(transfer.sender, transfer.receivers, piece, world)
        try:
            if receives:
                target.parent.mkdir(parents=True, exist_ok=True)
                with target.open("ab") as file:
                    file.write(piece.numpy().data)
        except OSError as error:
            fault = f"cannot write {target}: {error.strerror}. Make room there"
        _raise_together(fault, world)
    _raise_together(while_meeting(lambda: _fault_of(target, transfer) if receives else "", world), world)


def _fault_of(received: Path, transfer: FileTransfer) -> str:
    try:
        verify(received, dict(transfer.entry))
    except CheckpointError as error:
        return f"has received a wrong file: {error}. Check the sender's disk"
    return ""


def while_meeting(act: Callable[[], Value], world: World) -> Value:
    """Calls ``act`` in a thread, and returns when all workers' calls have. No message waits as long as a slow disk takes."""
    with ThreadPoolExecutor(1, "checkpoint") as thread:
        future, is_anybody_busy = thread.submit(act), True
        while is_anybody_busy:
            wait([future], SECONDS_BETWEEN_MEETINGS)
            is_anybody_busy = bool(world.gather(torch.tensor([[not future.done()]], device="cpu")).any())
        return future.result()


def _raise_together(fault: str, world: World) -> None:
    if world.gather(torch.tensor([[bool(fault)]], device="cpu")).any():
        faults = world.exchange_metadata({"fault": fault and f"worker {world.rank} on {socket.gethostname()} {fault}"})
        raise UserError(f"{next(each['fault'] for each in faults if each['fault'])}, and start again; nothing was changed")
