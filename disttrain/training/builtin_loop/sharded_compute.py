"""Divides the passes of the built-in loop among the processes of a sharded worker.

Every process reads all samples of a pass, and takes its part. Each loss is weighted by its part's size, so the gradient equals
that of one process with all samples, up to rounding. FSDP needs every process in every pass. So a process without a sample
repeats another's part, with weight 0.
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.config import RunConfig
from disttrain.config.precision import Precision
from disttrain.core.errors import UserError
from disttrain.core.random import seed_model
from disttrain.driver.attachment import Attachment
from disttrain.routes.fsdp2.building import build_sharded
from disttrain.tasks.data.base import Corpus, Task
from disttrain.tasks.objectives.base import Objective
from disttrain.training.builtin_loop.compute import AddPass, Batch, Compute, loss_of
from disttrain.training.builtin_loop.passes import Loss, PassSize
from disttrain.worlds.shard_group import ShardGroup


class ShardedCompute(Compute):
    """Computes in one process of a ``shard_group``, whose ``mesh`` shards the model. All processes must make the same calls.

    Without a mesh, the model is built whole, and the caller shards it.
    """

    def __init__(self, device: torch.device, shard_group: ShardGroup, mesh: Any) -> None:
        super().__init__(device)
        self._shard_group, self._mesh = shard_group, mesh

    def check(self, corpus: Corpus) -> None:
        if self._shard_group.any(self._shard_group.from_leader(lambda: corpus.fingerprint) != corpus.fingerprint):
            raise UserError(
                "the processes of a sharded worker have different data: give their hosts the same files and tokenizer"
            )

    def build(self, config: RunConfig, task: Task) -> nn.Module:
        if self._mesh is None:
            return super().build(config, task)

        def build() -> nn.Module:
            module = config.model.build_for(task, self.device)
            config.freeze(module)
            return module

        seed_model(config.training.seed)
        return build_sharded(build, self._mesh, self._shard_group.group)

    def passes(
        self, attached: Attachment, objective: Objective, precision: Precision, size: PassSize, scaler: torch.amp.GradScaler
    ) -> AddPass:
        """Every pass ends with FSDP's reduction. Otherwise each process would keep the whole gradient between passes."""

        def add_pass(inputs: Tensor, targets: Tensor, divisor: float, is_last: bool) -> Tensor:
            attached.completes = is_last
            with attached.world.traffic.during("compute", "forward and backward"):
                batch, weight, total = self._own_rows(objective, inputs, targets)
                loss = loss_of(objective, precision, self.device)(attached.module, *batch) * (weight / (total or 1) / divisor)
                (loss * self._shard_group.size).backward()  # type: ignore[no-untyped-call]  # FSDP takes the processes' mean
                return loss.detach()

        return add_pass

    def whole_loss(self, own: Tensor) -> Tensor:
        return self._shard_group.sum(own)

    def probed_loss(self, objective: Objective, precision: Precision) -> Loss:
        def loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
            batch, weight, total = self._own_rows(objective, inputs, targets)
            return loss_of(objective, precision, self.device)(model, *batch) * (self._shard_group.size * weight / (total or 1))

        return loss

    def measure(
        self, objective: Objective, module: nn.Module, precision: Precision, batches: Iterable[Batch]
    ) -> dict[str, float]:
        sums = [self._measure(objective, module, precision, batch) for batch in batches]
        total = sum(weight for weight, _ in sums) or 1
        return {name: sum(each[name] for _, each in sums) / total for name in sums[0][1]}

    def _own_rows(self, objective: Objective, inputs: Tensor, targets: Tensor) -> tuple[Batch, float, float]:
        """Returns this process's part of a batch, the weight of that part, and the weight of the whole batch."""
        parts = list(zip(inputs.tensor_split(self._shard_group.size), targets.tensor_split(self._shard_group.size), strict=True))
        weights = [objective.weight(each) if len(each) else 0 for _, each in parts]
        own = weights[self._shard_group.rank]
        return (
            parts[self._shard_group.rank if own else weights.index(max(weights))],
            own,
            sum(weights),
        )  # the mean of nothing is NaN

    def _measure(
        self, objective: Objective, module: nn.Module, precision: Precision, batch: Batch
    ) -> tuple[float, dict[str, float]]:
        """Returns the batch's weight, and its metrics multiplied by that weight."""
        rows, weight, total = self._own_rows(objective, *batch)
        with precision.autocast(self.device.type):
            measured = objective.evaluate(module, *rows)
        own = [weight * float(each) if weight else 0.0 for each in measured.values()]
        sums = self._shard_group.sum(torch.tensor(own, dtype=torch.float64, device="cpu"))
        return total, dict(zip(measured, sums.tolist(), strict=True))
