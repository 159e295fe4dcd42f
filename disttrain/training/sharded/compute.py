"""Divides the passes of disttrain's own loop among the processes of a sharded worker.

The first process reads a pass's samples, and all take some of them. Each loss counts by its weight, so the gradient is that of
one process with all samples, to rounding. FSDP needs every process in every pass: one without a sample repeats another's, which
counts for nothing.
"""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.checkpoint.state import KeptObjects, plain
from disttrain.config import RunConfig
from disttrain.config.precision import Precision
from disttrain.data import base as tasks
from disttrain.driver.attachment import Attachment
from disttrain.driver.sharded.building import build_sharded
from disttrain.errors import users_mistakes
from disttrain.objectives.base import Objective
from disttrain.random import seed_model
from disttrain.training.compute import AddPass, Batch, Compute, loss_of
from disttrain.training.passes import PassSize
from disttrain.training.sharded.process import WorkerProcess

TASKS = {kind.__name__: kind for kind in (tasks.TokenTask, tasks.PairTask, tasks.ClassificationTask)}


class ShardedCompute(Compute):
    """Every process makes one. The first one calls its methods, which give the others their tasks."""

    _objective: Objective

    def __init__(self, process: WorkerProcess) -> None:
        super().__init__(process.device)
        self._process, self._crew = process, process.crew
        task = self._crew.task
        self._build_all, self._begin_all = task("build", self._build), task("begin the objective", self._begin)
        self._backward_all, self._measure_all = task("backward", self._backward), task("measure", self._measure)
        self.state_dict = task("save the objective", lambda: plain(self._objective.state_dict()))
        self.load_state_dict = task("load the objective", lambda saved: self._objective.load_state_dict(saved))

    # --- the first process -------------------------------------------------------------------------------------------

    def build(self, config: RunConfig, task: tasks.Task) -> nn.Module:
        kind = next(each.__name__ for each in type(task).__mro__ if each.__name__ in TASKS)
        self._build_all(kind, asdict(task), config.model.model_dump(include={"revision", "base_revision"}))
        return self._process.module

    def begin(self, objective: Objective, module: nn.Module, kept: KeptObjects) -> Objective:
        self._begin_all()
        kept.add({"objective": self})
        return self._objective

    def passes(
        self, attached: Attachment, objective: Objective, precision: Precision, size: PassSize, scaler: torch.amp.GradScaler
    ) -> AddPass:
        def add_pass(inputs: Tensor, targets: Tensor, divisor: float, is_last: bool) -> Tensor:
            with attached.strategy.world.traffic.during("compute", "forward and backward"):
                return self._backward_all(inputs, targets, divisor, precision.name)

        return add_pass

    def step(self, attached: Attachment, scaler: torch.amp.GradScaler) -> None:
        self._process.step()

    def measure(
        self, objective: Objective, module: nn.Module, precision: Precision, batches: Iterable[Batch]
    ) -> dict[str, float]:
        sums = [self._measure_all(inputs, targets, precision.name) for inputs, targets in batches]
        total = sum(weight for weight, _ in sums) or 1
        return {name: sum(each[name] for _, each in sums) / total for name in sums[0][1]}

    # --- all processes -----------------------------------------------------------------------------------------------

    def _build(self, kind: str, sizes: dict[str, Any], revisions: dict[str, Any]) -> None:
        process = self._process
        model = process.config.model.model_copy(update=revisions)

        def build() -> nn.Module:
            module = model.build_for(TASKS[kind](**sizes), self.device)
            process.config.freeze(module)
            return module

        seed_model(process.config.training.seed)
        with users_mistakes():
            process.module = build_sharded(build, process.mesh, self._crew.group)

    def _begin(self) -> None:
        self._objective = super().begin(self._process.config.objective, self._process.module, KeptObjects())

    def _own_rows(self, inputs: Tensor, targets: Tensor) -> tuple[Batch, float, float]:
        """Returns this process's part of a batch, its weight, and that of all parts."""
        parts = list(zip(inputs.tensor_split(self._crew.size), targets.tensor_split(self._crew.size), strict=True))
        weights = [self._objective.weight(each) if len(each) else 0 for _, each in parts]
        own = weights[self._crew.rank]
        part = parts[self._crew.rank if own else weights.index(max(weights))]  # the mean of nothing would be NaN
        return (part[0].to(self.device), part[1].to(self.device)), own, sum(weights)

    def _backward(self, inputs: Tensor, targets: Tensor, divisor: float, precision: str) -> Tensor:
        """Every pass ends with FSDP's reduction. Otherwise each process would keep the whole gradient between passes."""
        batch, weight, total = self._own_rows(inputs, targets)
        loss = loss_of(self._objective, Precision(precision), self.device)(self._process.module, *batch)
        loss = loss * (weight / (total or 1) / divisor)
        (loss * self._crew.size).backward()  # type: ignore[no-untyped-call]  # FSDP takes the processes' mean
        return self._crew.sum(loss.detach())

    @torch.no_grad()
    def _measure(self, inputs: Tensor, targets: Tensor, precision: str) -> tuple[float, dict[str, float]]:
        """Returns the batch's weight, and its measurements times that."""
        batch, weight, total = self._own_rows(inputs, targets)
        with Precision(precision).autocast(self.device.type):
            measured = self._objective.evaluate(self._process.module, *batch)
        own = [weight * float(each) if weight else 0.0 for each in measured.values()]
        sums = self._crew.sum(torch.tensor(own, dtype=torch.float64, device="cpu"))
        return total, dict(zip(measured, sums.tolist(), strict=True))
