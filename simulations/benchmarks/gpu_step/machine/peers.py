"""Answers for the absent workers: each says what this one has said. In JSON, it names its own host and ranks."""

import json
import os
import socket
from typing import Any

import torch
from torch import Tensor

from simulations.benchmarks.gpu_step.machine.copies import fill_from
from simulations.benchmarks.gpu_step.machine.routes import Cluster
from simulations.benchmarks.gpu_step.machine.tensors import has_no_values

HOST_NAME = "host-0." + "cluster." * 24 + "invalid"
"""It is long because the others' JSON must fit into as many bytes, with larger ranks."""


def echo(cluster: Cluster, rank: int, said: Tensor, heard: Tensor) -> None:
    """Writes to ``heard`` what the worker ``rank`` sends in the place of ``said``."""
    if has_no_values(said) or has_no_values(heard):
        fill_from(heard, said)
    elif heard.numel() == said.numel():
        heard.copy_(_as_said_by(cluster, rank, said).reshape(heard.shape))
    else:
        heard.zero_()


def _as_said_by(cluster: Cluster, rank: int, said: Tensor) -> Tensor:
    text = said.numpy().tobytes() if said.dtype == torch.uint8 else b""
    if not text.startswith(b'{"'):
        return said
    try:
        own = json.loads(text)
    except ValueError:  # a hash may begin like JSON
        return said
    theirs = json.dumps(_adjusted(cluster, rank, "", own), separators=(",", ":")).encode()
    if len(theirs) > len(text):
        raise RuntimeError(f"the answer of worker {rank} to {own} is longer than that: add the host's name to this metadata")
    return torch.frombuffer(bytearray(theirs.ljust(len(text))), dtype=torch.uint8)


def _adjusted(cluster: Cluster, rank: int, key: str, value: Any) -> Any:
    first = cluster.host_of(rank) * cluster.gpus
    if isinstance(value, dict):
        return {name: _adjusted(cluster, rank, name, each) for name, each in value.items()}
    if value == list(range(cluster.gpus)):  # the ranks of a host
        return [first + each for each in value]
    if isinstance(value, list):
        return [_adjusted(cluster, rank, "", each) for each in value]
    if isinstance(value, str):
        return value.replace(HOST_NAME, f"host-{cluster.host_of(rank)}") if first else value
    return {"rank": rank, "local_rank": rank - first}.get(key, value) if value == 0 else value


def install(cluster: Cluster) -> None:
    socket.gethostname = lambda: HOST_NAME
    sizes = {"WORLD_SIZE": cluster.hosts * cluster.gpus, "LOCAL_WORLD_SIZE": cluster.gpus, "RANK": 0, "LOCAL_RANK": 0}
    os.environ |= {name: str(size) for name, size in sizes.items()}
