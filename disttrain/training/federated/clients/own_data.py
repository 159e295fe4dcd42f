"""Presents a module to a federated algorithm, for clients that it computes one after another.

A real site and its simulation both use :class:`OwnDataProblem`, so they compute the same. The algorithm sees only the shared
parameters. Buffers, frozen weights that move, and personal layers are added here, around it.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from disttrain.core import random
from disttrain.federated.model_layout import PERSONAL, STATISTICS, size_of
from disttrain.federated.rounds import SerialEngine
from disttrain.federated.work import Clients, LocalSteps, Part, Reply, Vectors, Work
from disttrain.training.federated.clients.site_model import SiteModel


class _PersonalSteps:
    """Steps a client's personal parameters once for each of its local steps, by the same optimizer.

    A step is applied only when the next one begins. So an algorithm that takes two gradients of one batch sees the same
    personal parameters in both.
    """

    def __init__(self, work: Work, model: SiteModel, start: Tensor) -> None:
        self._work, self._steps = work, LocalSteps(work.plan, start[None].to(model.device), model.own_parameters)
        self._step: int | None = None
        self._gradient: Tensor | None = None

    @property
    def parameters(self) -> Tensor:
        return self._steps.y[0]

    def begin(self, step: int | None) -> None:
        if step != self._step and self._gradient is not None:
            default = getattr(getattr(self._work.plan.config, "algorithm", None), "step_norm", None)
            self._steps.step(self._work.clipped(self._gradient[None], default))
            self._gradient = None
        self._step = step

    def note(self, gradient: Tensor) -> None:
        if self._step is not None and self._gradient is None:
            self._gradient = gradient


class OwnDataProblem:
    """A :class:`~disttrain.federated.work.Problem` of a :class:`SiteModel`. Only the site's leader has one."""

    def __init__(self, model: SiteModel, seed: int) -> None:
        self.model, self._seed = model, seed
        self.start, self.device = model.first["x"], model.device
        self.sizes = torch.tensor([1 if model.is_private else each.size for each in model.data])
        self._personal: _PersonalSteps | None = None

    def stand_for(self, client: int) -> None:
        """Gives the one set of data of a real site the number that the site has as a client."""
        self.sizes = self.sizes[:1].expand(client + 1)

    def engine(self, clients: Clients) -> SerialEngine:
        return SerialEngine(_WithOwnState(clients, self), self)

    def _data_of(self, client: int) -> int:
        return client if len(self.model.data) > 1 else 0

    def _load(self, y: Tensor) -> None:
        self.model.load_parameters(y, None if self._personal is None else self._personal.parameters)

    def gradients(self, y: Tensor, clients: Tensor, draws: Tensor | None) -> tuple[Tensor, Tensor]:
        losses, gradients = [], []
        for row, client in enumerate(clients.tolist()):
            self._load(y[row])
            if draws is None:
                loss, gradient = self._full_gradient(client)
            else:
                data = self._data_of(client)
                loss, gradient = self.model.gradient(data, draws[row] % self.model.data[data].size, int(draws[row, 0]))
            if self._personal is not None:
                self._personal.note(gradient[y.shape[1] :])
            losses.append(loss)
            gradients.append(gradient[: y.shape[1]].to(y.device))
        return torch.stack(losses), torch.stack(gradients)

    def sample_losses(self, y: Tensor, clients: Tensor) -> list[Tensor]:
        losses = []
        for x, client in zip(y, clients.tolist(), strict=True):
            self._load(x)
            losses.append(self.model.sample_losses(self._data_of(client)))
        return losses

    def validate(self, vectors: Vectors, client: int = 0) -> dict[str, float]:
        """Measures a model on all of a client's held-out samples; empty if it has none."""
        self.model.load(vectors)
        return self.model.validate(self._data_of(client))

    def _full_gradient(self, client: int) -> tuple[Tensor, Tensor]:
        data = self._data_of(client)
        size, loss, gradient = self.model.data[data].size, torch.zeros(()), torch.zeros((), device=self.device)
        for number, piece in enumerate(self.model.pieces(data, size)):
            key = random.key(self._seed, random.Stream.LARGE_BATCH, number, client)
            piece_loss, piece_gradient = self.model.gradient(data, piece, key)
            loss = loss + piece_loss * (len(piece) / size)
            gradient = gradient + piece_gradient * (len(piece) / size)
        return loss, gradient

    # --- a client's round --------------------------------------------------------------------------------------------

    def begin_round(self, work: Work, statistics: Tensor | None, personal: Tensor | None) -> Work:
        """Loads what the algorithm does not see. Returns the work that also trains the personal parameters."""
        self.model.load_buffers(statistics, personal)
        size = size_of(self.model.own_parameters)
        self._personal = None if personal is None or not size else _PersonalSteps(work, self.model, personal[:size])
        return work if self._personal is None else replace(work, before_gradient=self._personal.begin)

    def end_round(self) -> tuple[Tensor, Tensor]:
        """Returns the client's running statistics and its personal vector. Either may be empty."""
        buffers, size = self.model.buffers(), size_of(self.model.layout.statistics)
        steps, self._personal = self._personal, None
        if steps is None:
            return buffers[:size], buffers[size:]
        steps.begin(None)
        return buffers[:size], torch.cat([steps.parameters.cpu(), buffers[size:]])


@dataclass(frozen=True)
class _WithOwnState:
    """Wraps an algorithm's clients, so that one at a time also sends its running statistics, and keeps its personal vector."""

    inner: Clients
    problem: OwnDataProblem

    def client_numbers(self, sizes: Tensor) -> Vectors:
        first = self.problem.model.first
        return {
            **self.inner.client_numbers(sizes),
            **{name: first[name].repeat(len(sizes), 1) for name in first.keys() & {PERSONAL}},
        }

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        received, kept = dict(message), dict(state)
        statistics, personal = (
            None if rows is None else rows[0] for rows in (received.pop(STATISTICS, None), kept.pop(PERSONAL, None))
        )
        reply, new = self.inner.client(received, kept, self.problem.begin_round(work, statistics, personal))
        new_statistics, new_personal = self.problem.end_round()
        if statistics is not None:
            work.note(bytes_up=statistics.nbytes)
            reply = {**reply, STATISTICS: Part(new_statistics[None], work.sizes.double())}
        if personal is not None:
            new = {**new, PERSONAL: new_personal[None]}
        return reply, new
