"""Makes the workers' optimizer states equal, when ``auto`` changes from rounds to averaging gradients."""

import zlib
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.dtensors import shard_of
from disttrain.worlds.world import World


def fingerprint(optimizer: Optimizer) -> int:
    """Returns a hash of an optimizer's class and of the layout of its state. States can be copied only if hashes match."""
    keys = [sorted(optimizer.state.get(parameter, {})) for group in optimizer.param_groups for parameter in group["params"]]
    shapes = [(tuple(state.shape), str(state.dtype)) for state in _states(optimizer)]
    return zlib.crc32(repr((type(optimizer).__name__, keys, shapes)).encode())


def copy_first_state(optimizers: Sequence[Optimizer], world: World, broadcast_: Callable[[Tensor], None]) -> None:
    """Gives all workers worker 0's state. A mean would ruin some states, such as a basis.

    This is a blocking collective. ``optimizers`` has one optimizer for each worker of this process, or a single one whose states
    have a row for each worker. ``broadcast_`` overwrites rows ``[L, d]`` by worker 0's.
    """
    if len(optimizers) == len(world.ids):
        by_state = list(zip(*map(_states, optimizers), strict=True))
    else:
        by_state = [state.unbind() for optimizer in optimizers for state in _states(optimizer) if state.ndim]
    for rows in by_state:
        if not rows[0].numel():  # a shard may be empty
            continue
        flat = torch.stack(rows).reshape(len(rows), -1)
        broadcast_(flat)
        for row in rows:
            row.copy_(flat[0].view(row.shape))


def _states(optimizer: Optimizer) -> Iterator[Tensor]:
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state.get(parameter, {})
            for key in sorted(state):  # the same order on all workers
                if isinstance(state[key], Tensor) and state[key].numel():
                    yield shard_of(state[key])
