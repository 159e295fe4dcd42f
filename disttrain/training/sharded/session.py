"""The session of a sharded worker, in its first process."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import torch
from torch import nn
from torch.optim import Optimizer

from disttrain.checkpoint.shards import ShardedState
from disttrain.checkpoint.state import TrainingState
from disttrain.config import RunConfig
from disttrain.driver.attachment import Attachment
from disttrain.process.differences import refuse_differences
from disttrain.process.shutdown import StopRequest
from disttrain.training.meeting import Meeting
from disttrain.training.session import Session
from disttrain.training.sharded.process import WorkerProcess


class ShardedSession(Session):
    """Must be made and used inside ``process.crew.lead``."""

    def __init__(
        self,
        process: WorkerProcess,
        stop_request: StopRequest,
        choose: Callable[[RunConfig, Meeting], RunConfig] = lambda config, _: config,
    ) -> None:
        self._process = process
        Session.__init__(self, process.config, process.info, stop_request, choose, process.connect())

    def _initialise(self, module: nn.Module) -> None:
        self._process.initialise()

    def _assemble(self, module: nn.Module, optimizer: Optimizer | None, scaler: torch.amp.GradScaler | None) -> Attachment:
        attached = self._process.attach(self.strategy, self.world, self.folder.path)
        if self.world.size > 1 and not self.world.elastic:  # no process could send a whole model to the others
            first = {"the first weights": f"hash {self._process.sha256()[:16]}"}
            refuse_differences(self.world, "weights", first, "Give every host the same model and training.initial_weights")
        return attached

    def _training_state(self) -> TrainingState:
        return ShardedState(self._process.attached, self.world.rank, self.kept, self._process.parts)

    def _exported(self) -> AbstractContextManager[None]:
        return self._process.exported()

    def _export(self, module: nn.Module, path: Path) -> None:
        self._process.export(str(path))

    def _sha256_of(self, module: nn.Module) -> str:
        return str(self._process.sha256())

    def skip_step(self) -> None:
        self._process.step()

    @property
    def num_processes(self) -> int:
        return self._process.crew.size
