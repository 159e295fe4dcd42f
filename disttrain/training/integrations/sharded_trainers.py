"""The extra care that a Trainer needs if FSDP2 has sharded its model. All processes of a site must make the same calls."""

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
    """Returns a context in which the optimizer that Accelerate prepares with a model gives way to one built on the shards."""

    def prepare_and_build(prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        prepared = prepare(*args, **kwargs)
        if len(args) == 2 and isinstance(args[1], torch.optim.Optimizer):
            prepared[1].optimizer = config.build(prepared[0])
        return prepared

    return wrapped(accelerator, "prepare", prepare_and_build)


@contextmanager
def without_steps(attached: Attachment) -> Iterator[None]:
    """Context for saving. Torch's distributed checkpoints step an optimizer that has no state, and that would count."""
    with ExitStack() as stack:
        for optimizer in members_of(attached.optimizer) if sharded_parts(attached.module) else ():
            stack.enter_context(wrapped(optimizer, "step", lambda *_, **__: None))
        yield


@contextmanager
def whole_on_the_first(tensors: Mapping[str, Tensor], is_first: bool) -> Iterator[dict[str, Tensor]]:
    """Yields the tensors whole, in the first process's host memory. The sharded ones then get what it has made of them."""
    sharded: dict[str, Any] = {name: each for name, each in tensors.items() if is_sharded(each)}
    wholes = dict(tensors)
    for name, each in sharded.items():
        whole = gathered(each)
        if is_first:
            wholes[name] = whole.cpu()
    yield wholes
    for name, each in sharded.items():
        _spread(wholes[name] if is_first else None, each)


def _spread(whole: Tensor | None, sharded: Any) -> None:
    from torch.distributed.tensor import distribute_tensor  # takes a second

    whole = torch.empty(sharded.shape, dtype=sharded.dtype, device=sharded.device) if whole is None else whole.to(sharded.device)
    shard_of(sharded).copy_(shard_of(distribute_tensor(whole, sharded.device_mesh, sharded.placements)))
