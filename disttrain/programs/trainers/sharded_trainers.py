"""Helpers for a Trainer whose model FSDP2 has sharded. All processes of a site must make the same calls."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.log import logger
from disttrain.core.wrapping import wrapped
from disttrain.driver.attachment import Attachment
from disttrain.integrations.meshes import TRAINERS_JOIN, refuse_one_mesh
from disttrain.optim.several import members_of
from disttrain.programs.trainers import worker_files
from disttrain.routes.hybrid.baseline import replacing_meshes
from disttrain.strategies import StrategyConfig
from disttrain.strategies.every_step import keeps_a_full_shard
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.host_finding import find_hosts
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.process.sharding import hybrid_mesh
from disttrain.worlds.same_start import logs_for_host


def has_tensor_parallelism(trainer: Any) -> bool:
    """Returns whether a Trainer of transformers or Lightning is going to divide its model's layers among processes."""
    if type(getattr(trainer, "strategy", None)).__name__ == "ModelParallelStrategy":
        size = trainer.strategy._tensor_parallel_size
        return bool((trainer.num_devices if size == "auto" else size) > 1)
    return bool(hasattr(trainer, "get_tp_size") and trainer.get_tp_size() > 1)


def built_on_shards(accelerator: Any, build: Callable[[Optimizer, nn.Module], Optimizer]) -> AbstractContextManager[None]:
    """Returns a context in which Accelerate's ``prepare`` replaces its optimizer by ``build(optimizer, sharded model)``."""

    def prepare_and_build(prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        prepared = prepare(*args, **kwargs)
        if len(args) == 2 and isinstance(args[1], Optimizer):
            prepared[1].optimizer = build(prepared[1].optimizer, prepared[0])
        return prepared

    return wrapped(accelerator, "prepare", prepare_and_build)


def mesh_inside_hosts(device_type: str, reason: str) -> Any:
    """Returns a hybrid mesh that shards inside each host; None if there is one host. All processes must call it."""
    prepare_gloo()
    everybody = TorchWorld()
    find_hosts(everybody, None, {})
    if not everybody.hosts.are_several:
        return None
    size = everybody.hosts.group_size_in_any_order
    if logs_for_host(everybody):
        processes = "1 process" if size == 1 else f"{size} processes"
        logger.info(f"the model is sharded over {processes} inside a host, and not over all hosts, because {reason}. So each "
                    f"process needs {everybody.size // size} times the memory for weights, gradients and the optimizer's "
                    "state")  # fmt: skip
    mesh = hybrid_mesh(torch.device(device_type), size, everybody.hosts.ranks_by_host(size))
    replacing_meshes.append(mesh)
    return mesh


def why_inside_hosts(config: StrategyConfig, resumed_file: str | None) -> str:
    """Returns why each host needs a model of its own; empty if the model stays sharded over all. All processes must call it.

    ``resumed_file`` is this process's file in the checkpoint from which the Trainer resumes, if there is one.
    """
    if not keeps_a_full_shard(config):
        return f"{config.name} with these settings needs a model on each host"
    if resumed_file is None:
        return ""
    prepare_gloo()
    everybody = TorchWorld().exchange_metadata({"had_replicas": worker_files.is_of_a_replica(resumed_file)})
    if any(each["had_replicas"] for each in everybody):
        return "the checkpoint's run was (to change that, delete the checkpoint's files exchange_*.pt)"
    return ""


@contextmanager
def sharding_inside_hosts(accelerator: Any, config: StrategyConfig, reason: str) -> Iterator[None]:
    """Context in which Accelerate shards a model inside each host, by a hybrid mesh, unless it has been given a mesh.

    All processes must enter it. Raises a UserError if they are on one host, where the strategy has nobody to exchange with.
    """
    if getattr(accelerator, "torch_device_mesh", None) is not None:
        yield
        return
    from torch.distributed import fsdp  # takes a second

    mesh = mesh_inside_hosts(accelerator.device.type, reason)
    if mesh is None:
        refuse_one_mesh(config, dist.get_world_size(), f"start it on several hosts, or {TRAINERS_JOIN}")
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
        for optimizer in members_of(attached.optimizer) if fsdp_modules_of(attached.module) else ():
            stack.enter_context(wrapped(optimizer, "step", lambda *_, **__: None))
        yield
