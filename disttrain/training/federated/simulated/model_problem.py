"""Presents a model and a partitioned data set to a federated algorithm, for many clients at once."""

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap

from disttrain.core import random
from disttrain.core.errors import UserError
from disttrain.core.tensors import values_differ
from disttrain.simulation.gradients import Method, ModuleLoss, WorkerGradients, stacked_batches
from disttrain.simulation.replicas import Replicas
from disttrain.tasks.data import Dataset
from disttrain.tasks.data.partitions import Part
from disttrain.tasks.objectives import Objective
from disttrain.training.federated.clients.site_data import PIECE

CHANGES_BUFFERS = (
    "training changes the model's buffers, which clients that are computed together cannot keep apart: give each client data of "
    "its own, by data.paths or disttrain.federate"
)


class ModelProblem:
    """A :class:`~disttrain.federated.work.Problem` of a model, and a data set that is partitioned among the clients.

    Each client owns the samples of its part, and at most ``rows`` clients are computed at once. Without a ``method`` to compute
    gradients, one is chosen for the model; ``reason`` says why. The flat vectors have no padding, so only real parameters are
    counted as sent.
    """

    def __init__(
        self,
        module: nn.Module,
        objective: Objective,
        dataset: Dataset,
        parts: Sequence[Part],
        seed: int,
        rows: int,
        method: Method | None = None,
    ) -> None:
        self._objective, self._dataset, self._parts, self._seed = objective, dataset, parts, seed
        self.sizes = torch.tensor([len(part) for part in parts])
        self._samples = torch.from_numpy(np.concatenate(parts))
        self._own = self._samples.split(self.sizes.tolist())
        self._starts = self.sizes.cumsum(0) - self.sizes
        self.replicas = Replicas(module, rows, alignment=1)
        self._evaluated, self._scores_at_once = ModuleLoss(self.replicas.fresh_module(), objective).eval(), True
        self._gradients = WorkerGradients(self.replicas, objective, seed, rows, nullcontext)
        inputs, targets = stacked_batches(dataset, self._samples[:2].repeat(rows, 1))
        self.reason = self._gradients.choose(inputs, targets, method)
        self.method = self._gradients.method
        before = {name: buffer.clone() for name, buffer in self.replicas.buffers.items()}
        self._gradients(inputs[:2], targets[:2])
        if any(values_differ(before[name], buffer) for name, buffer in self.replicas.buffers.items()):
            raise UserError(CHANGES_BUFFERS)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles the constructor's arguments instead of the tensors, which must stay views of one vector."""
        module, rows = self.replicas.fresh_module(), len(self.replicas)
        return ModelProblem, (module, self._objective, self._dataset, self._parts, self._seed, rows, self.method)

    @property
    def start(self) -> Tensor:
        return self.replicas.x[0].clone()

    def gradients(self, y: Tensor, clients: Tensor, draws: Tensor | None) -> tuple[Tensor, Tensor]:
        if draws is None:
            rows = [self._full_gradient(y[row : row + 1], int(client)) for row, client in enumerate(clients)]
            return torch.stack([loss for loss, _ in rows]), torch.cat([gradient for _, gradient in rows])
        return self._at(y, self._samples[self._starts[clients, None] + draws % self.sizes[clients, None]], draws[:, 0])

    def sample_losses(self, y: Tensor, clients: Tensor) -> list[Tensor]:
        pieces = [self._own[client].split(PIECE) for client in clients]
        return [torch.cat([self._losses(x, piece) for piece in own]) for x, own in zip(y, pieces, strict=True)]

    @torch.no_grad()
    def _losses(self, x: Tensor, samples: Tensor) -> Tensor:
        """Returns the losses ``[n]`` of a model ``[d]`` on single samples, in evaluation mode; by vmap if the model allows it."""
        parameters = {f"module.{name}": p[0] for name, p in self.replicas.layout.named(x[None])}

        def loss(inputs: Tensor, targets: Tensor) -> Tensor:
            return functional_call(self._evaluated, parameters, (inputs[None], targets[None]))

        batch = self._dataset.batch(samples)
        if self._scores_at_once:
            try:
                return vmap(loss)(*batch)
            except Exception:  # a model's code may raise anything when it gets vmap's tensors
                self._scores_at_once = False
        with torch.random.fork_rng(devices=[]):  # a model may draw random numbers even in evaluation mode: fix them
            torch.manual_seed(0)
            return torch.stack([loss(*sample) for sample in zip(*batch, strict=True)])

    def _full_gradient(self, y: Tensor, client: int) -> tuple[Tensor, Tensor]:
        self._gradients.method = "loop"
        own, loss, gradient = self._own[client], torch.zeros(()), torch.zeros_like(y)
        for number, piece in enumerate(own.split(PIECE)):
            key = torch.tensor([random.key(self._seed, random.Stream.LARGE_BATCH, number, client)])
            losses, gradients = self._at(y, piece[None], key)
            loss = loss + losses[0] * (len(piece) / len(own))
            gradient = gradient + gradients * (len(piece) / len(own))
        self._gradients.method = self.method
        return loss, gradient

    def _at(self, y: Tensor, samples: Tensor, keys: Tensor) -> tuple[Tensor, Tensor]:
        """Returns losses and gradients on ``samples``, int64 ``[L, b]``. ``keys``, int64 ``[L]``, seed dropout and the like."""
        if len(y) == 1 and self._gradients.method == "vmap":  # torch rounds a batch of one in another way
            losses, gradients = self._at(y.expand(2, -1), samples.expand(2, -1), keys.expand(2))
            return losses[:1], gradients[:1]
        self._gradients.reseed(keys)
        losses, gradients = self._gradients.at(y, *stacked_batches(self._dataset, samples))
        return losses.detach(), gradients
