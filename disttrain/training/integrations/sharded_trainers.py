"""Helpers for a Trainer whose model FSDP2 has sharded. All processes of a site must make the same calls."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from disttrain.core.parameters import gathered, is_sharded, shard_of, sharded_parts
from disttrain.core.wrapping import wrapped
from disttrain.driver.attachment import Attachment
from disttrain.driver.optimizers.several import members_of
from disttrain.optim import OptimizerConfig


def built_on_shards(accelerator: Any, config: OptimizerConfig) -> AbstractContextManager[None]:
    """Returns a context in which Accelerate's ``prepare`` replaces the optimizer by one that ``config`` builds on the shards."""

    def prepare_and_build(prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        prepared = prepare(*args, **kwargs)
        if len(args) == 2 and isinstance(args[1], torch.optim.Optimizer):
            prepared[1].optimizer = config.build(prepared[0])
        return prepared

    return wrapped(accelerator, "prepare", prepare_and_build)


@contextmanager
def without_steps(attached: Attachment) -> Iterator[None]:
    """Disables ``optimizer.step()`` while saving. Torch's distributed checkpoints step an optimizer that has no state yet.

    The strategy would count that as a step of training.
    """
    with ExitStack() as stack:
        for optimizer in members_of(attached.optimizer) if sharded_parts(attached.module) else ():
            stack.enter_context(wrapped(optimizer, "step", lambda *_, **__: None))
        yield


@contextmanager
def gathered_in_leader(tensors: Mapping[str, Tensor], is_leader: bool) -> Iterator[dict[str, Tensor]]:
    """Yields the tensors, gathered in the leader's host memory. At the end, it scatters the leader's values to the shards."""
    sharded: dict[str, Any] = {name: each for name, each in tensors.items() if is_sharded(each)}
    wholes = dict(tensors)
    for name, each in sharded.items():
        whole = gathered(each)
        if is_leader:
            wholes[name] = whole.cpu()
    yield wholes
    for name, each in sharded.items():
        _scatter(wholes[name] if is_leader else None, each)


def _scatter(whole: Tensor | None, sharded: Any) -> None:
    from torch.distributed.tensor import distribute_tensor  # takes a second

    whole = torch.empty(sharded.shape, dtype=sharded.dtype, device=sharded.device) if whole is None else whole.to(sharded.device)
    shard_of(sharded).copy_(shard_of(distribute_tensor(whole, sharded.device_mesh, sharded.placements)))
