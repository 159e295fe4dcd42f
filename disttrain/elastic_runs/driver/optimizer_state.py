"""Gathers and loads an optimizer's state for the whole model, however it is sharded.

A snapshot has this state under strategies that average gradients, where all workers must make the same optimizer steps.
"""

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.dtensors import as_shard, gathered, is_sharded, shard_of
from disttrain.worlds.shards import placed_like


def whole_state(optimizer: Optimizer, keeps: bool) -> list[dict[str, Any]]:
    """Returns each parameter's state. All processes of a sharded worker call it, and only one ``keeps`` the tensors."""
    states = optimizer.state_dict()["state"]

    def whole(value: Any) -> Any:
        value = gathered(value) if is_sharded(value) else value
        return (value.cpu() if isinstance(value, Tensor) else value) if keeps else None

    return [{key: whole(value) for key, value in states.get(number, {}).items()} for number in range(len(_held_by(optimizer)))]


def load_whole_state(optimizer: Optimizer, state_of: Callable[[int], dict[str, Any]]) -> None:
    """Restores :func:`whole_state`. ``state_of`` returns one parameter's state by its index, so only one is whole at a time."""
    present, states = optimizer.state_dict(), {}
    for number, parameter in enumerate(_held_by(optimizer)):
        likes = present["state"].get(number, {})
        if state := {key: _placed(value, likes.get(key), parameter) for key, value in state_of(number).items()}:
            states[number] = state
    optimizer.load_state_dict(present | {"state": states})


def _placed(value: Any, like: Any, parameter: Tensor) -> Any:
    """Returns this process's shard of ``value``, placed as the present state ``like`` or else as the ``parameter``."""
    if like is None and isinstance(value, Tensor) and value.dim() and value.shape == parameter.shape:
        like = parameter
    if not is_sharded(like):
        return value
    return as_shard(shard_of(placed_like(value.to(shard_of(like).device), like)).clone(), like)


def _held_by(optimizer: Optimizer) -> Sequence[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
