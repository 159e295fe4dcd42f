"""Helpers for a Trainer whose model FSDP2 has sharded. All processes of a site must make the same calls."""

import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from disttrain.core.log import logger
from disttrain.core.parameters import exchange_device, gathered, is_sharded, shard_of, sharded_parts
from disttrain.core.wrapping import wrapped
from disttrain.driver.attachment import Attachment
from disttrain.optim import OptimizerConfig
from disttrain.optim.several import members_of
from disttrain.strategies import StrategyConfig
from disttrain.training.integrations.meshes import TRAINERS_JOIN, refuse_one_mesh
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.process.start import first_rank_here


def built_on_shards(accelerator: Any, config: OptimizerConfig) -> AbstractContextManager[None]:
    """Returns a context in which Accelerate's ``prepare`` replaces the optimizer by one that ``config`` builds on the shards."""

    def prepare_and_build(prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        prepared = prepare(*args, **kwargs)
        if len(args) == 2 and isinstance(args[1], torch.optim.Optimizer):
            prepared[1].optimizer = config.build(prepared[0])
        return prepared

    return wrapped(accelerator, "prepare", prepare_and_build)


@contextmanager
def sharding_inside_hosts(accelerator: Any, config: StrategyConfig) -> Iterator[None]:
    """Context in which Accelerate shards a model inside each host, by a hybrid mesh, unless it has been given a mesh.

    All processes must enter it. Raises a UserError if they are on one host, where the strategy has nobody to exchange with.
    """
    if getattr(accelerator, "torch_device_mesh", None) is not None:
        yield
        return
    from torch.distributed import fsdp  # takes a second
    from torch.distributed.device_mesh import init_device_mesh

    prepare_gloo()
    everybody = TorchWorld(device=exchange_device(accelerator.device))
    hosts = everybody.exchange_metadata({"host": socket.gethostname(), "node": first_rank_here()})
    everybody.note_hosts([(each["host"], each["node"]) for each in hosts])
    if not everybody.hosts.are_several:
        refuse_one_mesh(config, everybody.size, f"start it on several hosts, or {TRAINERS_JOIN}")
    size = everybody.hosts.group_size
    mesh = init_device_mesh(accelerator.device.type, (everybody.size // size, size), mesh_dim_names=("replicate", "shard"))
    if accelerator.is_local_main_process:
        logger.info(f"the model is sharded over {size} process{'es' * (size > 1)} inside a host, and not over all hosts")
    with wrapped(
        fsdp, "fully_shard", lambda shard, *args, **kwargs: shard(*args, **kwargs | {"mesh": kwargs.get("mesh") or mesh})
    ):
        yield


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
