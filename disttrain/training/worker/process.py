"""The steps of a session that depend on how many processes its worker has."""

from collections.abc import Callable
from contextlib import AbstractContextManager

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.driver.attachment import Attachment
from disttrain.strategies.base import Strategy
from disttrain.training.builtin_loop.compute import Compute
from disttrain.training.checkpoint.state import KeptObjects, TrainingState
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointStore
from disttrain.training.config import RunConfig
from disttrain.training.config.precision import Precision
from disttrain.training.worker.assembly import assemble
from disttrain.training.worker.handshake import Handshake, meet
from disttrain.worlds import TorchWorld, World
from disttrain.worlds.process.rank_info import RankInfo


class WorkerProcess:
    """The only process of a worker. `sharded_process.py` has one of several."""

    store: Callable[..., CheckpointStore] = CheckpointStore

    def meet(self, config: RunConfig, info: RankInfo, connected: TorchWorld | None = None) -> Handshake:
        return meet(config, info, connected)

    def compute(self, device: torch.device) -> Compute:
        return Compute(device)

    def take(
        self, config: RunConfig, module: nn.Module, optimizer: Optimizer | None, scaler: torch.amp.GradScaler | None
    ) -> None:
        """Takes a module that a script has built."""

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
        return assemble(config, strategy, world, module, optimizer, scaler, passes, precision)

    def state(self, attached: Attachment, kept: KeptObjects) -> TrainingState:
        return TrainingState(attached, attached.world.rank, kept)

    def seed(self, seed: int) -> int:
        """Returns the seed from which this process's random numbers follow, together with its worker's number."""
        return seed

    def exported(self, attached: Attachment) -> AbstractContextManager[None]:
        return attached.exported()

    def pool_wishes(self, stopping: Stopping) -> None:
        """Lets the worker ask to stop if any of its processes does."""

    def pool(self, loss: Tensor | float | None, tokens: int = 0) -> tuple[Tensor | float | None, int]:
        """Returns the mean of the losses of a script's processes, and the sum of their tokens."""
        return loss, tokens
