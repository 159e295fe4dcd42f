"""The base class of the driver for a worker whose model is sharded. By itself, it serves a run that has no other worker.

The worker's processes are its *site*. The first is the *leader*, and the others are *followers*. `attachment.py` has the subclass
that exchanges with other sites. It also fills in the last four methods, which `training/checkpoint/shards.py` calls. They are
empty here, because a strategy that exchanges nothing has no state.

A *piece* is one parameter's part of a strategy's state, such as its outer momentum: see `state.py`.
"""

import logging

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.parameters import lay_out
from disttrain.driver.attachment import Attachment
from disttrain.driver.model_state.in_vector import NO_MORE_PARAMETERS
from disttrain.driver.sharded.model import ShardedModel
from disttrain.driver.sharded.state import Pieces
from disttrain.strategies.base import Strategy
from disttrain.worlds.site_world import SiteWorld

NO_MORE_SHARDS = "sharded sites cannot train more parameters later: let all require gradients at the start"
SECONDS_TO_END = 10.0
"""The timeout for the last messages between the processes. A thread that gloo wakes while Python ends would abort its process."""


class ShardedBase(Attachment):
    """Hooks into the steps of a ``model`` that is sharded over the processes of a site. FSDP averages their gradients itself.

    All processes must make the same calls, from the loop's thread. Followers log only errors, because they would repeat the
    leader.
    """

    def __init__(self, module: nn.Module, strategy: Strategy, model: ShardedModel, world: SiteWorld) -> None:
        super().__init__(module, strategy)
        self._model = model
        self._site = world.site
        self._ends.callback(world.await_jobs, SECONDS_TO_END)  # detach() runs the callbacks of _ends
        if not world.site.is_leader:
            logger.addFilter(_is_an_error)
            self._ends.callback(logger.removeFilter, _is_an_error)

    @classmethod
    def alone(cls, module: nn.Module, strategy: Strategy, world: SiteWorld) -> "ShardedBase":
        """Begins a strategy that has nothing to exchange. It gets an empty vector, with the shards' dtype and device."""
        model = ShardedModel(module, world.site)
        strategy.begin(model.like.view(1, 0), lay_out(list(model.trained.items())), world)
        return cls(module, strategy, model, world)

    def reshard(self) -> None:
        self._model.reshard()

    def norm(self, gradients: list[Tensor]) -> Tensor:
        """Returns the Euclidean norm of the whole model's gradients. All processes must call it."""
        own = nn.utils.get_total_norm([shard_of(gradient) for gradient in gradients])
        return self._site.sum(own.to("cpu", torch.float64).square()).sqrt()

    def _keeps_own_buffers(self) -> bool:
        """Returns whether to warn of buffers that training changes. FSDP does not broadcast them even inside a site."""
        return self._site.size > 1 or super()._keeps_own_buffers()

    def _widen_if_needed(self, step: int) -> None:
        """Runs in each step, and refuses parameters that were unfrozen or added. Only an unsharded model's vector can grow."""
        known = {id(parameter) for parameter in self._model.trained.values()}
        if any(p.grad is not None and id(p) not in known for group in self.optimizer.param_groups for p in group["params"]):
            raise UserError(NO_MORE_PARAMETERS if self.world.elastic else NO_MORE_SHARDS)

    def pieces(self, with_local: bool = True) -> dict[str, Tensor]:
        """Returns this process's pieces by name; without ``with_local``, only those that are equal on all workers.

        A checkpoint saves these tensors, and restores them by copying into them.
        """
        return {}

    def own_pieces(self, saved: Pieces) -> dict[str, Tensor]:
        """Returns the values for :meth:`pieces` from those that any number of processes have ``saved``."""
        return {}

    def take_server_errors(self, saved: Pieces) -> None:
        """Restores the server errors (see `own_shards.py`), after all other pieces. Copying into a piece may not do that."""

    def small_state(self, with_local: bool = True) -> dict[str, Tensor]:
        """Returns the states that are not split into pieces, such as counters. They are equal in all processes of the site."""
        return {}


def _is_an_error(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR
