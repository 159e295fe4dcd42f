"""The weights of a worker whose model is sharded. By itself, this class serves a run that has no other worker.

`exchanged_weights.py` has the subclass that exchanges with other shard groups. It also fills in the last four methods, which
`training/checkpoint/shards.py` calls. They are empty here, because a strategy that exchanges nothing has no state.
"""

import logging
from functools import cached_property
from typing import Any, Self

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.dtensors import as_shard, is_sharded, shard_of
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.parameters import lay_out
from disttrain.driver.model_state.buffers import merge_buffers
from disttrain.driver.model_state.weights import NO_MORE_PARAMETERS, ModelWeights, Overwrite
from disttrain.driver.sharded.state import SavedStates
from disttrain.routes.fsdp2.model import ShardedModel
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.worlds.shard_group import WAIT_FOR_THE_LEADER
from disttrain.worlds.sharded_world import ShardedWorld
from disttrain.worlds.torch_world import TorchWorld

NO_MORE_SHARDS = "sharded workers cannot train more parameters later: let all require gradients at the start"
SECONDS_TO_END = 10.0
"""The timeout for the last messages between the processes. A thread that gloo wakes while Python ends would abort its process."""


class ShardedWeights(ModelWeights):
    """The parameters of a ``model`` that is sharded over the processes of a shard group. FSDP averages their gradients itself.

    Followers log only errors, because they would repeat the leader.
    """

    is_whole = False

    def __init__(self, module: nn.Module, strategy: Strategy, model: ShardedModel, world: ShardedWorld) -> None:
        super().__init__(module, strategy)
        self.model = model
        self.parameters = model.trained
        self.shard_group = world.shard_group
        self.undo.callback(world.await_jobs, SECONDS_TO_END)
        if not world.shard_group.is_leader:
            logger.addFilter(_is_an_error)
            self.undo.callback(logger.removeFilter, _is_an_error)

    @classmethod
    def alone(cls, module: nn.Module, strategy: Strategy, world: ShardedWorld) -> Self:
        """Begins a strategy that has nothing to exchange. It gets an empty vector, with the shards' dtype and device."""
        model = ShardedModel(module, world.shard_group, may_offload=True)
        strategy.begin(model.like.view(1, 0), lay_out(list(model.trained.items())), world)
        return cls(module, strategy, model, world)

    @property
    def worker(self) -> list[int]:
        """The rank and the number of all processes, because a state has one process's shards."""
        return list(self.data_part)

    @property
    def data_part(self) -> tuple[int, int]:
        """The rank and the number of all processes, because each process of a shard group reads its own data."""
        return dist.get_rank(), dist.get_world_size()

    def reshard(self) -> None:
        self.model.reshard()

    def norm(self, gradients: list[Tensor]) -> Tensor:
        own = nn.utils.get_total_norm([shard_of(gradient) for gradient in gradients])
        return self.shard_group.sum(own.to("cpu", torch.float64).square()).sqrt()

    def widen_if_needed(self, step: int) -> bool:
        """Refuses parameters that were unfrozen or added. Only an unsharded model's vector can grow."""
        known = {id(parameter) for parameter in self.parameters.values()}
        if any(p.grad is not None and id(p) not in known for group in self.optimizer.param_groups for p in group["params"]):
            raise UserError(NO_MORE_PARAMETERS if self.world.elastic else NO_MORE_SHARDS)
        return False

    def copy(self) -> Tensor:
        return self.model.copy()

    def put_back(self, copy: Tensor, overwrite_weights: Overwrite) -> None:
        self.model.put_back(copy)

    # --- buffers -----------------------------------------------------------------------------------------------------

    @cached_property
    def inside(self) -> TorchWorld:
        return TorchWorld(self.shard_group.group, WAIT_FOR_THE_LEADER)

    def merge_buffers(self, may_average: bool = True) -> None:
        """Merges the buffers inside each shard group, then between the groups' first processes, which pass the result on."""
        average = may_average and buffer_policy(self.strategy) == "average"
        buffers = dict(self.module.named_buffers())
        if average:
            merge_buffers(self.module, buffers, self.inside, average=True)
        self.world.once(lambda world: merge_buffers(self.module, buffers, world, average))
        merge_buffers(self.module, buffers, self.inside, average=False)

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Returns the optimizer's state dict with plain tensors for shards. Its entry ``sharded`` lists their keys."""
        saved = optimizer.state_dict()
        sharded = {number: [key for key in state if is_sharded(state[key])] for number, state in saved["state"].items()}
        own = {number: state | {key: shard_of(state[key]) for key in sharded[number]} for number, state in saved["state"].items()}
        return saved | {"state": own, "sharded": sharded}

    def load_optimizer_state(self, optimizer: Optimizer, saved: dict[str, Any]) -> None:
        """Loads the result of :meth:`optimizer_state`, and makes DTensors of its shards again."""
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        present = optimizer.state_dict()["state"]
        states = dict(saved["state"])
        for number, keys in saved["sharded"].items():
            # A tensor is sharded like the present state of its name, or else like its parameter.
            like = dict.fromkeys(keys, parameters[number]) | present.get(number, {})
            states[number] = states[number] | {key: as_shard(states[number][key], like[key]) for key in keys}
        optimizer.load_state_dict({"state": states, "param_groups": saved["param_groups"]})

    def parameter_states(self, with_local: bool = True) -> dict[str, Tensor]:
        """Returns this process's states by kind and parameter; without ``with_local``, only those equal on all workers.

        A checkpoint saves these tensors, and restores them by copying into them.
        """
        return {}

    def own_parameter_states(self, saved: SavedStates) -> dict[str, Tensor]:
        """Returns the values for :meth:`parameter_states` from those that any number of processes have ``saved``."""
        return {}

    def restore_parameter_states(self, restored: dict[str, Tensor], saved: SavedStates) -> None:
        """Stores the ``restored`` :meth:`parameter_states`, which may be copies, and then the ``saved`` server errors."""

    def small_state(self, with_local: bool = True) -> dict[str, Tensor]:
        """Returns the states that are not split by parameters, such as counters. They are equal in the whole shard group."""
        return {}


def _is_an_error(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR
