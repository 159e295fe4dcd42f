"""The drivers of sharded models in a run without ``join``, whose processes all share one process group."""

from collections.abc import Callable

import torch.distributed as dist
from torch import nn

from disttrain.driver.buffers import merge_buffers
from disttrain.driver.copies import averages_of
from disttrain.driver.roll_call import RollCall
from disttrain.driver.sharded.attachment import ShardedSite
from disttrain.driver.sharded.base import Sharded
from disttrain.driver.sharded.part import ShardedPart
from disttrain.errors import UserError
from disttrain.log import logger
from disttrain.strategies.base import Strategy
from disttrain.worlds import World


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
        self._crew.lead(lambda: merge_buffers(self.module, buffers, self.strategy.world, average))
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
    """One of several sharded workers. Their first processes exchange, and decide for the others."""

    def __init__(self, module: nn.Module, engine: Strategy, part: ShardedPart, world: World, seed: int) -> None:
        super().__init__(module, engine, part, world, seed)
        self._skips = False
        self._compares_starts = True
        self._roll = RollCall(world, compares=False) if self._crew.is_first else None
        self._skip_in_all = self._crew.task("skip", self.skip_update)

    # --- a step ------------------------------------------------------------------------------------------------------

    def trains(self, decided: bool | None = None) -> bool:
        self._skips = not self._crew.agreed(super().trains(decided))
        return not self._skips

    def _prepare_step(self) -> None:
        if self._writes.was_loaded and self._engine.steps:
            raise UserError("weights were loaded in the middle of a run of sharded sites, whose rounds would undo that: load "
                            "them before the first step and exchange.load_state_dict(), or after the last step")  # fmt: skip
        if self._skips:  # only the first process's balancer knows
            self.optimizer.zero_grad(set_to_none=True)
        self._skips = False
        super()._prepare_step()

    def _widen_if_needed(self, step: int) -> None:
        try:
            super()._widen_if_needed(step)
        except UserError:
            raise UserError("sharded sites cannot train more parameters later: let all require gradients at the start") from None

    def _open_in_the_first(self) -> None:
        assert self._roll is not None
        self._refuse_unlike_starts()
        step = self.counts.steps
        if self.strategy.exchange_due or self.status.meets_after(step):
            self._roll.go_on(step)
        self.strategy.before_step()

    # --- the end -----------------------------------------------------------------------------------------------------

    def catch_up(self, skip_step: Callable[[], None] | None = None) -> None:
        """Makes steps without gradients until all sites have ended. ``skip_step`` would run in the first process alone."""

        def in_the_first() -> None:
            assert self._roll is not None
            self._refuse_unlike_starts()
            self._roll.catch_up(lambda: self.counts.steps, skip_step or self._skip_in_all)

        self._crew.lead(in_the_first)

    def merge(self) -> None:
        super().merge()
        if self._crew.is_first and averages_of(self.module):
            logger.warning("this site is sharded, so the sites' averages of the weights are not merged: each keeps its own")

    def merge_average(self, average: nn.Module) -> None:
        raise UserError("merge_average() needs whole models, and the sites' are sharded: leave it out")
