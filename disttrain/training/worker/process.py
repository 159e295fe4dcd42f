"""The operations of a ``Session`` that differ between a worker of one process and a sharded worker of several."""

from collections.abc import Callable
from contextlib import AbstractContextManager

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.config import RunConfig
from disttrain.config.precision import Precision
from disttrain.driver.attachment import Attachment
from disttrain.strategies.base import Strategy
from disttrain.training.builtin_loop.compute import Compute
from disttrain.training.checkpoint.state import KeptObjects, TrainingState
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointStore
from disttrain.training.worker.assembly import assemble
from disttrain.training.worker.handshake import Handshake, meet
from disttrain.worlds import TorchWorld, World
from disttrain.worlds.process.rank_info import RankInfo


class WorkerProcess:
    """The only process of a worker. ``ShardedProcess`` in `sharded_process.py` overrides these methods for FSDP."""

    store: Callable[..., CheckpointStore] = CheckpointStore

    def meet(self, config: RunConfig, info: RankInfo, connected: TorchWorld | None = None) -> Handshake:
        return meet(config, info, connected)

    def compute(self, device: torch.device) -> Compute:
        return Compute(device)

    def prepare_module(
        self, config: RunConfig, module: nn.Module, optimizer: Optimizer | None, scaler: torch.amp.GradScaler | None
    ) -> None:
        """Prepares a module that a script has built. A whole model needs nothing."""

    def initialise(self, config: RunConfig, module: nn.Module) -> None:
        config.initialise(module)

    def assemble(
        self,
        config: RunConfig,
        strategy: Strategy,
        world: World,
        module: nn.Module,
        optimizer: Optimizer | None,
        scaler: torch.amp.GradScaler | None,
        passes: int,
        precision: Precision,
    ) -> Attachment:
        assert isinstance(world, TorchWorld)
        return assemble(config, strategy, world, module, optimizer, scaler, passes)

    def state(self, attached: Attachment, kept: KeptObjects) -> TrainingState:
        return TrainingState(attached, attached.world.rank, kept)

    def seed(self, seed: int) -> int:
        """Returns the seed from which this process's random numbers follow, together with its worker's number."""
        return seed

    def exported(self, attached: Attachment) -> AbstractContextManager[None]:
        return attached.exported()

    def result(self, module: nn.Module) -> nn.Module:
        """Returns the module that a script gets at the end of its run."""
        return module

    def share_stop_requests(self, stopping: Stopping) -> None:
        """Passes a stop request of any of the worker's processes to all of them."""

    def reduce_loss(self, loss: Tensor | float | None, tokens: int = 0) -> tuple[Tensor | float | None, int]:
        """Returns the mean loss and the sum of the tokens over the worker's processes."""
        return loss, tokens
