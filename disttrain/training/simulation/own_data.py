"""Computes the gradients of federated clients that each have a corpus of their own.

A real site and its simulation both use :class:`OwnDataProblem`, so they compute the same.
"""

from collections.abc import Callable, Iterable, Mapping

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from disttrain.core import random
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import leave_out_frozen
from disttrain.core.parameters import FlatParameters, training_mode
from disttrain.tasks.data import Corpus, Dataset
from disttrain.tasks.data.base import ClassificationTask, Task
from disttrain.tasks.objectives import Objective
from disttrain.training.config import RunConfig
from disttrain.worlds.world import CPU

PIECE = 512
"""The number of samples in one forward pass, when a gradient or losses over all of a client's data are needed."""
RUNNING_STATISTICS = (
    "the model keeps running statistics (BatchNorm), which no client has and the server would not get: take "
    "another normalisation, such as model.norm=layer or group"
)


def first_model(config: RunConfig, task: Task, device: torch.device = CPU) -> nn.Module:
    """Builds the initial model, the same as in a run of processes."""
    random.seed_model(config.training.seed)
    module = config.model.build_for(task, device).to(device)
    config.initialise(module)
    leave_out_frozen(module)
    return module


class OwnDataProblem:
    """A :class:`~disttrain.federated.work.Problem` with a corpus for each client.

    One module computes all clients in turn, on its own device. The flat vectors are on the CPU.

    Attributes:
        corpora: the data of the clients that are computed here, by their numbers.
        on_pass: is called before each forward pass, and may raise to end the work.
    """

    def __init__(
        self, module: nn.Module, objective: Objective, corpora: Mapping[int, Corpus], seed: int, batch_size: int
    ) -> None:
        if any(isinstance(layer, _BatchNorm) and layer.track_running_stats for layer in module.modules()):
            raise UserError(RUNNING_STATISTICS)
        self.corpora = corpora
        self.on_pass: Callable[[], None] = lambda: None
        self._module, self._objective, self._seed, self._batch_size = module, objective, seed, batch_size
        self._flat = FlatParameters(module, alignment=1)
        self.start = self._flat.x[0].to("cpu", copy=True)

    @property
    def sizes(self) -> Tensor:
        clients = range(max(self.corpora) + 1)
        return torch.tensor([len(self.corpora[each].train) if each in self.corpora else 0 for each in clients])

    def module_at(self, x: Tensor) -> nn.Module:
        self._flat.x[0].copy_(x)
        return self._module

    def gradients(self, y: Tensor, clients: Tensor, draws: Tensor | None) -> tuple[Tensor, Tensor]:
        rows = []
        for row, client in enumerate(clients.tolist()):
            self.module_at(y[row])
            data = self.corpora[client].train
            rows.append(
                self._full_gradient(client)
                if draws is None
                else self._gradient_on(data, draws[row] % len(data), int(draws[row, 0]))
            )
        return torch.stack([loss for loss, _ in rows]), torch.stack([gradient for _, gradient in rows])

    def sample_losses(self, y: Tensor, clients: Tensor) -> list[Tensor]:
        sets = [self.corpora[client].train for client in clients.tolist()]
        return [self._losses(self.module_at(x), data) for x, data in zip(y, sets, strict=True)]

    @torch.no_grad()
    def validate(self, x: Tensor, corpus: Corpus) -> dict[str, float]:
        """Measures a model ``[d]`` on all held-out samples of a corpus."""
        data = corpus.validation
        with training_mode(module := self.module_at(x), False):
            return self._objective.evaluate_all(module, (self._batch(data, each) for each in self._pieces(corpus, data)))

    @torch.no_grad()
    def _losses(self, module: nn.Module, data: Dataset) -> Tensor:
        with training_mode(module, False):
            return torch.stack(
                [self._objective(module, *self._batch(data, one)) for one in torch.arange(len(data))[:, None]]
            ).cpu()

    def _pieces(self, corpus: Corpus, data: Dataset) -> Iterable[Tensor]:
        """Splits a data set into batches of indices. A language model may have memory for no more than a local step's batch."""
        return torch.arange(len(data)).split(PIECE if isinstance(corpus.task, ClassificationTask) else self._batch_size)

    def _full_gradient(self, client: int) -> tuple[Tensor, Tensor]:
        data = self.corpora[client].train
        loss, gradient = torch.zeros(()), torch.zeros_like(self.start)
        for number, piece in enumerate(self._pieces(self.corpora[client], data)):
            piece_loss, piece_gradient = self._gradient_on(
                data, piece, random.key(self._seed, random.Stream.LARGE_BATCH, number, client)
            )
            loss = loss + piece_loss * (len(piece) / len(data))
            gradient = gradient + piece_gradient * (len(piece) / len(data))
        return loss, gradient

    def _gradient_on(self, data: Dataset, samples: Tensor, key: int) -> tuple[Tensor, Tensor]:
        """Returns the loss and gradient ``[d]`` of a batch. ``key`` seeds dropout, so two gradients of one batch share a mask."""
        batch = self._batch(data, samples)
        torch.default_generator.manual_seed(key)
        if self._flat.x.is_cuda:
            torch.cuda.manual_seed(key)
        loss = self._objective(self._module, *batch)
        parameters = [self._flat.parameters[unit.name] for unit in self._flat.layout.units]
        self._module.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        gradients = [torch.zeros_like(each) if each.grad is None else each.grad for each in parameters]
        return loss.detach().cpu(), torch.cat([each.flatten() for each in gradients]).cpu()

    def _batch(self, data: Dataset, samples: Tensor) -> tuple[Tensor, Tensor]:
        self.on_pass()
        inputs, targets = data.batch(samples)
        return inputs.to(self._flat.x.device), targets.to(self._flat.x.device)
