"""Collects what a training sends and saves, without the parts that depend on a clock."""

import hashlib
from contextlib import contextmanager
from unittest.mock import patch

import torch

from disttrain.worlds import TorchWorld, World
from disttrain.worlds.world import Lane

MEASURED = ("report.", "measures", "link")
"""The beginnings of the names of states that hold times."""
STATES = ("model", "optimizer", "buffers", "dealt_out", "counts", "server")
"""The entries of a checkpoint's files that are compared, beside those of strategy and driver."""


def digest(value):
    """Hashes nested tensors and plain values."""
    if isinstance(value, torch.Tensor):
        flat = value.detach().flatten().clone(memory_format=torch.contiguous_format)
        value = (value.dtype, value.shape, flat.view(torch.uint8).numpy().tobytes())
    elif isinstance(value, dict):
        value = sorted(digest(item) for item in value.items())
    elif isinstance(value, list | tuple):
        value = [digest(each) for each in value]
    return hashlib.sha256(repr(value).encode()).hexdigest()


def without_times(state):
    return {name: each for name, each in state.items() if not name.startswith(MEASURED)}


def saved_states(run):
    """Returns the states in all checkpoints of a run's folder, by file."""
    states = {}
    for path in run.glob("checkpoints/*/*.pt"):
        saved = torch.load(path, weights_only=True)
        # The states of federated clients are tensors at the top level.
        kept = {name: each for name, each in saved.items() if name in STATES or isinstance(each, torch.Tensor)}
        kept["strategy"] = without_times(saved.get("strategy", {}))
        kept["driver"] = saved.get("driver", {}) | {"pace": None}  # it has the measured speeds
        states[str(path.relative_to(run))] = kept
    return states


def is_payload(world, x):
    """Workers also send times and paths: as numbers in 64 bits, and as bytes outside the lanes."""
    if x.dtype in (torch.float64, torch.int64):
        return False
    return x.is_floating_point() or isinstance(world, Lane)


@contextmanager
def noting_payloads():
    """Yields a list that gets a digest of each message of this process. It is sorted, because lanes run side by side."""
    sent = []
    call = World._count_the_call
    start_mean = TorchWorld.start_mean_

    def noting_call(world, name, x, *rest):
        if is_payload(world, x):
            sent.append(digest(x))
        return call(world, name, x, *rest)

    def noting_mean(world, x):
        if is_payload(world, x):
            sent.append(digest(x))
        return start_mean(world, x)

    with patch.object(World, "_count_the_call", noting_call), patch.object(TorchWorld, "start_mean_", noting_mean):
        yield sent
    sent.sort()
