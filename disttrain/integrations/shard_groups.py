"""The weights of models under FSDP2 in a run without ``join``. Its workers are fixed, and all share one process group.

FSDP exchanges inside a shard group, and the strategy between shard groups. `meshes.py` finds the shard groups, and picks one of
these classes.

They add to `driver/sharded/` the refusals that a loop with ``attach`` needs.
"""

from torch import nn
from torch.optim import Optimizer

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError, users_mistakes
from disttrain.driver.attachment import Attachment
from disttrain.driver.sharded.exchanged_weights import ExchangedWeights
from disttrain.driver.sharded.part import ShardedPart, part_for
from disttrain.driver.sharded.weights import ShardedWeights
from disttrain.integrations.beginning import Starter
from disttrain.integrations.request import Request
from disttrain.optim import MatrixOptimizer
from disttrain.optim.several import members_of
from disttrain.routes.fsdp2.model import start_from_one_model
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import counted_steps
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.shard_group import ShardGroup
from disttrain.worlds.sharded_world import ShardedWorld


class PlainFSDP(ShardedWeights):
    """The weights of a run with one mesh, and so one worker. FSDP does all of the exchanging."""

    def widen_if_needed(self, step: int) -> bool:
        """Does nothing, because no strategy has to know which parameters are trained."""
        return False

    @property
    def keeps_own_buffers(self) -> bool:
        """False, so that no warning is logged: torch's FSDP broadcasts no buffers either."""
        return False


class FixedShardGroup(ExchangedWeights):
    """The weights of one of several sharded workers."""

    def begin_step(self, steps_made: int) -> None:
        if self._writes.was_loaded and counted_steps(self.strategy):
            raise UserError("weights were loaded in the middle of a run of sharded workers, whose rounds would undo that: load "
                            "them before the first step and exchange.load_state_dict(), or after the last step")  # fmt: skip
        super().begin_step(steps_made)


class ShardedStarter(Starter):
    """Starts a strategy among sharded workers. ``part`` is what this process has of its worker's model."""

    needs_ddp = False

    def __init__(self, world: ShardedWorld, model: nn.Module, request: Request, part: ShardedPart | OwnShards) -> None:
        super().__init__(world, model, request)
        self._part = part

    def _attach(self, strategy: Strategy, seed: int) -> Attachment:
        assert isinstance(self.world, ShardedWorld)
        weights = FixedShardGroup(self.model, strategy, self._part, self.world, seed)
        weights.merge_buffers(may_average=False)
        attached = Attachment(weights, weights.new_route())
        attached.allow_uneven_ends()
        return attached


def part_of(
    module: nn.Module, optimizer: Optimizer, request: Request, shard_group: ShardGroup | None = None, has_peers: bool = False
) -> ShardedPart | OwnShards | None:
    """Returns this process's part of a sharded module; None if the module is whole. All processes raise the same UserError.

    Without a ``shard_group``, all processes form one. ``has_peers`` says that all shard groups are fixed and equally large, so
    that each process can send directly to its counterparts. The shard group's processes also get its first one's buffers and
    unsharded parameters.
    """
    if not fsdp_modules_of(module):
        return None
    if shard_group is None:
        prepare_gloo()
    with users_mistakes():
        part = part_for(module, request.strategy, shard_group or ShardGroup(), has_peers)
    check_sharded(module, optimizer, request)
    start_from_one_model(module, part.shard_group)
    return part


def check_sharded(module: nn.Module, optimizer: Optimizer, request: Request) -> None:
    """Raises a UserError if the optimizer or the scaler does not suit a module that holds its shards now."""
    if request.scaler is not None and request.scaler.is_enabled():
        raise UserError("a sharded worker cannot use a GradScaler: compute in bfloat16 or float32")
    known = {id(parameter) for parameter in module.parameters()}
    if any(id(parameter) not in known for group in optimizer.param_groups for parameter in group["params"]):
        raise UserError("the optimizer has parameters that the sharded model does not have: build it after fully_shard")
    for member in members_of(optimizer):
        if isinstance(member, MatrixOptimizer) and any(id(parameter) not in known for parameter in member.state):
            raise UserError(f"{type(member).__name__} has its state for the whole model: call model = accelerator.prepare(model) "
                            "first, then build the optimizer, and give it to accelerator.prepare_optimizer()")  # fmt: skip
