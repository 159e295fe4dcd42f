"""Begins a strategy on a model that ``fully_shard`` has divided, in a run without ``join``. Each mesh is one worker.

The drivers of sharded models in a run without ``join``, whose processes all share one process group.
"""

import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.core.parameters import exchange_device, is_sharded, reshard
from disttrain.driver.model_state.buffers import merge_buffers
from disttrain.driver.model_state.copies import averages_of
from disttrain.driver.roll_call import RollCall
from disttrain.driver.sharded.attachment import ShardedSite
from disttrain.driver.sharded.base import Sharded
from disttrain.driver.sharded.counting import count_exchanges, has_own_collectives
from disttrain.driver.sharded.part import ShardedPart
from disttrain.strategies import DDPConfig, StrategyConfig
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import counted_steps
from disttrain.training.integrations.beginning import Request, begin_among, check_sharded, part_of
from disttrain.training.worker.accounts import Account
from disttrain.training.worker.handshake import meet_attached
from disttrain.worlds import StackedWorld, TorchWorld, World
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.process.sharding import divide
from disttrain.worlds.site_group import WAIT_FOR_THE_LEADER, ShardGroup
from disttrain.worlds.site_world import SiteWorld
from disttrain.worlds.traffic import Traffic


class FixedWorker(Sharded):
    """One process of a sharded worker. All processes of the run must make the same calls."""

    _inside: World
    _averages_buffers: bool

    def begin_inside(self, inside: World, averages_buffers: bool) -> None:
        """Takes the world of this worker's processes, and gives all processes of the run the first one's buffers."""
        self._inside, self._averages_buffers = inside, averages_buffers
        self._merge_buffers(average=False)
        self._buffers.begin()

    def finish(self) -> nn.Module:
        self.reshard()
        self.merge()
        self._merge_buffers(self._averages_buffers)
        return self.detach()

    def _merge_buffers(self, average: bool) -> None:
        buffers = dict(self.module.named_buffers())
        if average:
            merge_buffers(self.module, buffers, self._inside, average=True)
        self.world.once(lambda world: merge_buffers(self.module, buffers, world, average))
        merge_buffers(self.module, buffers, self._inside, average=False)

    def _worker(self) -> list[int]:
        return [dist.get_rank(), dist.get_world_size()]


class PlainFSDP(FixedWorker):
    """The only worker of its run. FSDP does all of the exchanging."""

    def _widen_if_needed(self, step: int) -> None:
        """Does nothing, because no strategy has to know which parameters are trained."""

    def _keeps_own_buffers(self) -> bool:
        """Nothing is to be said: torch's FSDP broadcasts no buffers either."""
        return False


class FixedSite(FixedWorker, ShardedSite):
    """One of several sharded workers. Their leaders exchange."""

    def __init__(self, module: nn.Module, strategy: Strategy, part: ShardedPart, world: SiteWorld, seed: int) -> None:
        super().__init__(module, strategy, part, world, seed)
        self._compares_starts = True
        self._roll = RollCall(world, compares=False)

    # --- a step ------------------------------------------------------------------------------------------------------

    def _prepare_step(self) -> None:
        if self._writes.was_loaded and counted_steps(self.strategy):
            raise UserError("weights were loaded in the middle of a run of sharded sites, whose rounds would undo that: load "
                            "them before the first step and exchange.load_state_dict(), or after the last step")  # fmt: skip
        super()._prepare_step()

    def _widen_if_needed(self, step: int) -> None:
        try:
            super()._widen_if_needed(step)
        except UserError:
            raise UserError("sharded sites cannot train more parameters later: let all require gradients at the start") from None

    def _call_the_roll(self) -> None:
        if self.strategy.exchange_due or self.status.meets_after(self.counts.steps):
            self._roll.go_on(self.counts.steps)

    def _take_the_mean(self, has_gradients: bool) -> list[Tensor]:
        self._call_the_roll()
        return super()._take_the_mean(has_gradients)

    def _open_step(self) -> bool:
        if not self.steps_with_the_mean:
            self._call_the_roll()
        return super()._open_step()

    # --- the end -----------------------------------------------------------------------------------------------------

    def catch_up(self, skip_step: Callable[[], None] | None = None) -> None:
        """Makes steps without gradients until all sites have ended."""
        self._refuse_unlike_starts()
        self._roll.catch_up(lambda: self.counts.steps, skip_step or self.skip_update)

    def merge(self) -> None:
        super().merge()
        if averages_of(self.module):
            logger.warning("this site is sharded, so the sites' averages of the weights are not merged: each keeps its own")

    def merge_average(self, average: nn.Module) -> None:
        raise UserError("merge_average() needs whole models, and the sites' are sharded: leave it out")


A_MESH_FOR_EACH = (
    'give each site a mesh of its own, by fully_shard(model, mesh=mesh["shard"]) with '
    'mesh = init_device_mesh(device, (sites, per_site), mesh_dim_names=("site", "shard"))'
)
TRAINERS_JOIN = "start a Trainer in each site, with join=LINE"


def refuse_one_mesh(config: StrategyConfig, num_processes: int, cure: str) -> None:
    """Raises a UserError if a strategy needs other workers than the one that all processes are."""
    if num_processes > 1 and not isinstance(config, DDPConfig):
        raise UserError(f"the model is sharded over all {num_processes} processes, so they are one worker, and {config.name} has "
                        f'nobody to exchange with: {cure}. For plain FSDP, take the strategy "ddp"')  # fmt: skip


def begin_on_meshes(module: nn.Module, optimizers: Sequence[Optimizer], request: Request, in_a_trainer: bool) -> Account:
    """All processes must call it. The last of ``optimizers`` steps, and the others wrap it."""
    prepare_gloo()
    reshard(module)
    everybody = TorchWorld(device=exchange_device(next(module.parameters()).device))
    meshes, config = _meshes(everybody, module, request), request.strategy
    is_one_worker = len(set(meshes)) == 1
    if is_one_worker:
        cure = TRAINERS_JOIN if in_a_trainer else f"{A_MESH_FOR_EACH}; or start each site by itself, with join=LINE"
        refuse_one_mesh(config, everybody.size, cure)
        meet_attached(everybody, optimizers[-1], config, request.steps, request.seed)
    elif in_a_trainer:
        raise UserError(f"a Trainer's checkpoints and logs know only one sharded model: {TRAINERS_JOIN}")
    if config.buffers == "recalibrate":
        raise UserError("buffers=recalibrate needs whole models, and this one is sharded: take average")
    groups = divide(everybody, meshes, WAIT_FOR_THE_LEADER)
    site = ShardGroup(groups.site)
    if is_one_worker:
        account = _begin_plain(module, optimizers, request, SiteWorld(site, StackedWorld(1), everybody.device))
    else:
        part = part_of(module, optimizers[-1], request, site)
        account = begin_among(SiteWorld(site, groups.leaders, everybody.device), module, optimizers, request, part)
    assert isinstance(account.attached, FixedWorker)
    account.attached.begin_inside(TorchWorld(groups.site, WAIT_FOR_THE_LEADER), config.buffers == "average")
    return account


def _meshes(everybody: TorchWorld, module: nn.Module, request: Request) -> list[tuple[int, ...]]:
    """Returns the ranks of each process's mesh. A process with a whole model sends its first message here too."""
    sharded: Any = next(filter(is_sharded, module.parameters()), None)
    own = None if sharded is None else sharded.device_mesh.mesh.tolist()
    introductions = everybody.exchange_metadata({"host": socket.gethostname(), "seed": request.seed, "mesh": own})
    meshes = [each.get("mesh") for each in introductions]
    if None in meshes:
        raise UserError(f"process {meshes.index(None)} has a whole model, and others a sharded one: call fully_shard in all "
                        "processes. A mesh may have a single one")  # fmt: skip
    if any(isinstance(mesh[0], list) for mesh in meshes if mesh):
        raise UserError(f"the model's mesh has several dimensions, as in hybrid sharding: {A_MESH_FOR_EACH}")
    return [tuple(mesh or ()) for mesh in meshes]


def _begin_plain(module: nn.Module, optimizers: Sequence[Optimizer], request: Request, world: SiteWorld) -> Account:
    *wrappers, optimizer = optimizers
    strategy, size = DDPConfig().build(), world.site.size
    strategy.context.may_average_gradients = False
    with users_mistakes():
        attached = PlainFSDP.alone(module, strategy, world)
    check_sharded(module, optimizer, request)
    attached.follow(optimizer, sees_overflow=False, wrappers=wrappers)
    if _spans_hosts(world.site):
        _count_bytes(module, world.traffic)
    logger.info(f"plain FSDP on {size} processes" if size > 1 else "one process: it trains without a strategy")
    return Account(attached, request.strategy.name)


def _spans_hosts(site: ShardGroup) -> bool:
    """Asks the launcher too, because containers may have equal names."""
    is_elsewhere = site.from_leader(socket.gethostname) != socket.gethostname()
    with suppress(UserError):  # a script may have another launcher than torchrun
        is_elsewhere |= not RankInfo.from_environment().one_host
    return site.any(is_elsewhere)


def _count_bytes(module: nn.Module, traffic: Traffic) -> None:
    if has_own_collectives(module):
        logger.warning("the script has replaced FSDP's collectives, so the bytes between hosts are not counted: for a count, "
                       "leave FSDP its own")  # fmt: skip
        return
    trained: Any = next(each for each in module.parameters() if each.requires_grad)
    count_exchanges(module, trained.device_mesh, traffic)
