"""Computes every simulated worker's gradient of its own loss on its own batch, by one of two methods.

``vmap``  a chunk of workers at once, by ``vmap(grad(loss))``: two to five times as fast for small models
``loop``  worker by worker, on modules whose parameters are rows, as a process would; faster for large models

A worker's result does not depend on which workers share its chunk, nor on how many there are.
"""

import random
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from itertools import pairwise
from typing import Any, Literal, NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap

from disttrain.core.errors import UserError
from disttrain.core.modules import training_mode
from disttrain.core.random import Stream, key
from disttrain.core.tensors import to_device
from disttrain.simulation.replicas import Replicas
from disttrain.tasks.data import Dataset
from disttrain.tasks.objectives import Objective

Method: TypeAlias = Literal["vmap", "loop"]
LARGE_PARAMETERS = 500_000
"""The model size from which a worker's own work outweighs torch's overhead. On one core, the loop was 1.4 times as fast as vmap
at 1,000,000 parameters, and half as fast at 80,000."""


class ModuleLoss(nn.Module):
    """A module and its objective as one module, so that functional_call replaces the parameters for both."""

    def __init__(self, module: nn.Module, objective: Objective) -> None:
        super().__init__()
        self.module, self.objective = module, objective

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return self.objective(self.module, inputs, targets)


class GeneratorStates(NamedTuple):
    """The states of torch's generators from which a model draws: the CPU's, and that of the current GPU if the model is there."""

    cpu: Tensor
    gpu: Tensor | None

    @classmethod
    def of(cls, device: torch.device) -> "GeneratorStates":
        return cls(torch.get_rng_state(), torch.cuda.get_rng_state() if device.type == "cuda" else None)

    @classmethod
    def seeded(cls, seed: int, device: torch.device) -> "GeneratorStates":
        if device.type == "cuda":
            torch.cuda.manual_seed(seed)
        return cls.of(device)._replace(cpu=torch.Generator().manual_seed(seed).get_state())

    def restore(self) -> None:
        torch.set_rng_state(self.cpu)
        if self.gpu is not None:
            torch.cuda.set_rng_state(self.gpu)

    def differs_from(self, other: "GeneratorStates") -> bool:
        pairs = zip(self, other, strict=True)
        return any(ours is not None and theirs is not None and not torch.equal(ours, theirs) for ours, theirs in pairs)


class WorkerGradients:
    """Fills ``replicas.g`` with every worker's gradient, for ``chunk`` workers at a time.

    Each worker draws dropout and the like from its own generator, as its process would.
    """

    def __init__(
        self,
        replicas: Replicas,
        objective: Objective,
        seed: int,
        chunk: int,
        autocast: Callable[[], AbstractContextManager[Any]],
    ) -> None:
        self._replicas, self._objective, self._seed, self._chunk, self._autocast = replicas, objective, seed, chunk, autocast
        self._loss = ModuleLoss(replicas.template, objective)
        self._device = replicas.x.device
        self._generators: list[GeneratorStates] = []  # each worker's state, if the model draws random numbers
        self.method: Method = "loop"

    def __call__(self, inputs: Tensor, targets: Tensor, divisor: float | Tensor = 1, accumulate: bool = False) -> Tensor:
        """Returns every worker's mean loss ``[N]`` on its batch ``[N, b, ...]``, and writes the gradients into ``replicas.g``.

        Losses are divided by ``divisor``, a number or ``[N]``. An infinite one gives 0, even for a mean of nothing. With
        ``accumulate``, the gradients are added to those of the earlier passes.
        """
        divisors = torch.as_tensor(divisor, dtype=torch.float32).expand(len(inputs))
        losses = (self._one_by_one if self.method == "loop" else self._in_chunks)(inputs, targets, divisors, accumulate)
        return losses.masked_fill(divisors.isinf().to(self._device), 0) if divisors.isinf().any() else losses

    def _one_by_one(self, inputs: Tensor, targets: Tensor, divisors: Tensor, accumulate: bool) -> Tensor:
        if not accumulate:
            self._replicas.g[: len(inputs)].zero_()  # backward only ever adds
        batches = enumerate(zip(inputs, targets, divisors.tolist(), strict=True))
        return torch.stack([self._backward(worker, *batch) for worker, batch in batches])

    def _in_chunks(self, inputs: Tensor, targets: Tensor, divisors: Tensor, accumulate: bool) -> Tensor:
        losses = []
        for rows in chunks(len(inputs), self._chunk):
            loss, gradients = self._by_vmap(self._replicas.x[rows], rows, inputs[rows], targets[rows], divisors[rows])
            losses.append(loss)
            for name, place in self._replicas.layout.named(self._replicas.g[rows]):
                if accumulate:
                    place += gradients[name]
                else:
                    place.copy_(gradients[name])
        return torch.cat(losses)

    def of_passes(self, worker: int, passes: Iterable[tuple[Tensor, Tensor, float]]) -> Tensor:
        """Returns one worker's loss, and writes its gradient. Each pass has inputs, targets and the divisor of its loss."""
        self._replicas.g[worker].zero_()
        return sum((self._backward(worker, *each) for each in passes), torch.zeros((), device=self._device))

    def at(self, x: Tensor, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Returns mean losses ``[L]`` and new gradients ``[L, d]`` of models ``x [L, d]``, whose rows have no padding.

        The method "loop" overwrites the first L workers' rows; the other does not touch them.
        """
        if self.method == "loop":
            self._replicas.x[: len(x)] = x
            return self(inputs, targets), self._replicas.g[: len(x)].clone()
        losses, gradients = self._by_vmap(x, slice(len(x)), inputs, targets)
        return losses, torch.cat([gradients[param.name].flatten(1) for param in self._replicas.layout.params], 1)

    @torch.no_grad()
    def losses(self, inputs: Iterable[Tensor], targets: Iterable[Tensor], factors: Tensor) -> Tensor:
        """Returns every worker's mean loss on its batch ``[N, b, ...]`` in evaluation mode, times its factor: ``[N]``."""
        losses = []
        for worker, batch in enumerate(zip(inputs, targets, strict=True)):
            with training_mode(module := self._replicas.module(worker), False), self._autocast():
                losses.append(self._objective(module, *to_device(self._device, batch)))
        return torch.stack(losses) * factors.to(self._device)

    def choose(self, inputs: Tensor, targets: Tensor, method: Method | None = None) -> str:
        """Sets the method, after trying it on a first batch ``[N, b, ...]``; returns the reason.

        Without ``method``, it is "vmap" for small models if torch can, else "loop". Raises a UserError if the model cannot be
        simulated, or not by this method.
        """
        draws, size = self._draws_randomly(inputs[0], targets[0]), sum(p.numel() for p in self._loss.parameters())
        self._generators = [GeneratorStates.of(self._device)] * len(self._replicas) if draws else []
        self.reseed(key(self._seed, Stream.WORKER, 0, torch.arange(len(self._replicas))))  # as `core/random.py` does in a process
        self.method = method or ("vmap" if size < LARGE_PARAMETERS else "loop")
        reason = f"fastest for {size:,} parameters" if method is None else "as asked"
        if method is None and any(map(self._objective.shortens, targets)):
            self.method, reason = "loop", "that saves time and memory on long or padded texts"
        if self.method == "loop":
            return reason
        obstacle = "the model draws random numbers, and every worker has its own generator" if draws else ""
        if self._replicas.complex_names:
            obstacle = f"{self._replicas.complex_names[0]} is complex"
        obstacle = obstacle or self._vmap_obstacle(inputs[:2], targets[:2])
        if obstacle and method is not None:
            raise UserError(f"gradients cannot be computed for several workers at once: {obstacle}; compute them one by one")
        self.method = "loop" if obstacle else "vmap"
        return obstacle or reason

    def reseed(self, keys: Tensor) -> None:
        """Reseeds the first rows' generators with ``keys``, int64 ``[L]``; does nothing if the model draws no random numbers."""
        for row, own in enumerate(keys.tolist() if self._generators else ()):
            self._generators[row] = GeneratorStates.seeded(own, self._device)

    # --- the two methods ---------------------------------------------------------------------------------------------

    def _backward(self, worker: int, inputs: Tensor, targets: Tensor, divisor: float) -> Tensor:
        if self._generators:
            self._generators[worker].restore()
        with self._autocast():
            loss = self._objective(self._replicas.module(worker), *to_device(self._device, (inputs, targets)))
        if divisor != 1:
            loss = loss / divisor
        loss.backward()  # type: ignore[no-untyped-call]
        self._replicas.take_assigned_buffers(worker)
        if self._generators:
            self._generators[worker] = GeneratorStates.of(self._device)
        return loss.detach()

    def _by_vmap(
        self, x: Tensor, rows: slice, inputs: Tensor, targets: Tensor, divisors: Tensor | None = None
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Returns losses ``[L]`` and gradients by parameter of models ``x [L, d]``, with the buffers of the workers ``rows``."""

        def loss(
            parameters: dict[str, Tensor], buffers: dict[str, Tensor], inputs: Tensor, targets: Tensor, divisor: Tensor
        ) -> Tensor:
            tensors = {f"module.{name}": tensor for name, tensor in (parameters | buffers).items()}
            with self._autocast():
                value: Tensor = functional_call(self._loss, tensors, (inputs, targets))
            for name, buffer in buffers.items():
                assigned = tensors[f"module.{name}"]  # torch puts there what the module has at the end
                if assigned is not buffer and assigned.shape == buffer.shape:
                    buffer.copy_(assigned.detach())
            return value / divisor

        buffers = {name: stacked[rows] for name, stacked in self._replicas.buffers.items()}
        inputs, targets = to_device(self._device, (inputs, targets))
        divisors = (torch.ones(len(x)) if divisors is None else divisors).to(self._device)
        gradients, losses = vmap(grad_and_value(loss))(dict(self._replicas.layout.named(x)), buffers, inputs, targets, divisors)
        return losses, gradients

    def _vmap_obstacle(self, inputs: Tensor, targets: Tensor) -> str:
        """Returns the reason why torch.func refuses the model; empty if it does not."""
        buffers = {name: stacked.clone() for name, stacked in self._replicas.buffers.items()}
        try:
            self._by_vmap(self._replicas.x[: len(inputs)], slice(0, len(inputs)), inputs, targets)
        except UserError:
            raise
        except Exception as error:  # a model's code may raise anything when it gets vmap's tensors
            return f"torch.func refuses this model ({(str(error).strip().splitlines() or [type(error).__name__])[0][:120]})"
        finally:
            for name, kept in buffers.items():
                self._replicas.buffers[name].copy_(kept)
        return ""

    def _draws_randomly(self, inputs: Tensor, targets: Tensor) -> bool:
        """Whether a forward pass draws from torch's generator.

        Raises a UserError if the model draws from Python's or numpy's generator, which all workers would share. Also raises one
        if a trainable parameter gets no gradient. A real process would never step that parameter, but here the optimizer would
        step it with a gradient of zero.
        """
        module, before, others = self._replicas.fresh_module(), GeneratorStates.of(self._device), _other_generators()
        with self._autocast():
            loss = self._objective(module, *to_device(self._device, (inputs, targets)))
        draws = before.differs_from(GeneratorStates.of(self._device))
        loss.backward()  # type: ignore[no-untyped-call]
        before.restore()
        if others != _other_generators():
            raise UserError("the model draws from Python's or numpy's generator, which simulated workers share: use torch's")
        for name, parameter in module.named_parameters():
            if parameter.requires_grad and parameter.grad is None:
                raise UserError(f"a simulation needs a gradient for every trainable parameter, and {name} got none: freeze it")
        return draws


def stacked_batches(dataset: Dataset, samples: Tensor) -> tuple[Tensor, Tensor]:
    """Returns inputs and targets ``[L, b, ...]`` of each worker's samples, int64 ``[L, b]``."""
    inputs, targets = dataset.batch(samples.flatten())
    return inputs.unflatten(0, samples.shape), targets.unflatten(0, samples.shape)


def _other_generators() -> tuple[object, ...]:
    _, keys, *rest = np.random.get_state(legacy=True)
    return random.getstate(), tuple(map(int, keys)), rest


def chunks(workers: int, chunk: int) -> list[slice]:
    """Divides all workers into slices of ``chunk``, and avoids a slice of a single worker.

    Torch multiplies a batch of one matrix differently from a batch of several, and in layers of width 1 the results would differ.
    """
    starts = list(range(0, workers, max(2, chunk)))
    if len(starts) > 1 and workers - starts[-1] == 1:
        starts.pop()
    return [slice(start, stop) for start, stop in pairwise([*starts, workers])]
