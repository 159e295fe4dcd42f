"""Decides what ``attach`` does with ``optimizer.sharding``, under which no worker has the optimizer's whole state.

Only the callback for the Trainer of transformers collects that state for a checkpoint. Other loops would save a part of it.

An optimizer's ``config.sharding`` is the setting. Its attribute ``sharding`` is None until ``shard()`` has divided its matrices
among the workers of ``sharding.host``. A ``member`` is one of the optimizers that the loop steps.
"""

from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.integrations.request import Request
from disttrain.optim import MatrixOptimizer
from disttrain.optim.several import members_of
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.world import World


def check_the_setting(optimizer: Optimizer, request: Request, has_fsdp2: bool) -> None:
    """Raises a UserError if an optimizer was built from a config with ``sharding``, which this loop cannot follow."""
    for member in members_of(optimizer):
        if not isinstance(member, MatrixOptimizer) or member.config.sharding is None:
            continue
        if member.sharding is not None:  # it is divided already
            continue
        fix = f"remove sharding from the {type(member.config).__name__}"
        if has_fsdp2:
            raise UserError(f"FSDP divides the optimizer's work too: {fix}")
        if request.line is not None:
            raise UserError(f"optimizer.sharding needs fixed workers, and with join=LINE they come and go: {fix}")
        if not request.collects_optimizer_state or member is not optimizer:
            raise UserError(f"under optimizer.sharding, this loop's checkpoints would have only a part of the optimizer's state: "
                            f"{fix}, or train with disttrain.Run or a Trainer of transformers")  # fmt: skip


def warn_of_own_division(optimizer: Optimizer, request: Request, world: World) -> None:
    """Warns a script that has called ``optimizer.shard()`` itself of partial checkpoints, and of messages between hosts."""
    if not logs_for_host(world):
        return
    for member in members_of(optimizer):
        if not isinstance(member, MatrixOptimizer) or member.sharding is None or member.sharding.host.size == 1:
            continue
        name = type(member).__name__
        if not request.collects_optimizer_state:
            logger.warning(f"after shard(), {name}.state_dict() has only a worker's own matrices: save it on every worker")
        if world.hosts.are_several and member.sharding.host.size > world.hosts.workers_here:
            logger.warning(f"shard() has divided {name}'s matrices over several hosts, so every step sends all their updates "
                           "over the slow link: give it the workers of one host")  # fmt: skip
