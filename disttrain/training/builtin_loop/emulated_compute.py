"""Emulated compute: steps that take time, but no processor.

Forward and backward sleep for a given time, while the exchange is real and has real sizes.
More workers than cores cannot compute at full speed, but they can sleep for the right time. Forward sleeps a third of the time
and backward two thirds (the usual ratio of their FLOPs), spread over the parameters in proportion to their size. Backward goes
through the parameters from the last to the first and returns each gradient when its time has come. DDP's buckets therefore fill,
and are exchanged, while the rest of backward still "computes", as in a real one.

A gradient is its parameter times :data:`GRADIENT_RATIO`: finite, dense and cheap. It is useless for learning, and no more
compressible than the parameter. The loss is NaN, which records show as null.
"""

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.tasks.objectives.base import Model, Objective
from disttrain.worlds.traffic import Traffic

GRADIENT_RATIO = 1e-3
FORWARD_SHARE = 1 / 3
"""The share of a step's time that forward takes."""


def emulate_compute(module: nn.Module, seconds: float, samples: int | None = None) -> None:
    """Replaces the forward pass of ``module`` by one that takes ``seconds``, together with its backward.

    With ``samples``, ``seconds`` is the time for a batch of that size, and other batches take time in proportion.
    """
    if not any(p.requires_grad for p in module.parameters()):
        raise ValueError("the module has no trainable parameter")
    module.forward = EmulatedCompute(module, seconds, samples)


class EmulatedCompute:
    def __init__(self, module: nn.Module, seconds: float, samples: int | None = None) -> None:
        self._samples, self._stretch = samples, 1.0
        self._parameters = [p for p in module.parameters() if p.requires_grad]
        numels = [p.numel() for p in self._parameters]
        forward, backward = FORWARD_SHARE * seconds / sum(numels), (1 - FORWARD_SHARE) * seconds / sum(numels)
        self._forward_ends = [forward * numel for numel in itertools.accumulate(numels)]
        self._backward_ends = [backward * numel for numel in itertools.accumulate(reversed(numels))][::-1]

    def __call__(self, *args: Any, **kwargs: Any) -> Tensor:
        """Sleeps through forward and returns a scalar NaN loss, whose backward sleeps too. Only the batch's size matters."""
        started = time.perf_counter()
        self._stretch = len(args[0]) / self._samples if self._samples else 1.0
        loss = torch.full((), float("nan"), device=self._parameters[0].device)
        for index, parameter in enumerate(self._parameters):
            _sleep_until(started + self._stretch * self._forward_ends[index])
            loss = _Use.apply(loss, parameter, self, index)  # type: ignore[no-untyped-call]
        return loss

    def backward_through(self, index: int) -> None:
        """Sleeps until backward has the gradient of parameter ``index``. The last parameter comes first and starts the clock."""
        if index == len(self._parameters) - 1:
            self._backward_started = time.perf_counter()
        _sleep_until(self._backward_started + self._stretch * self._backward_ends[index])


class _Use(torch.autograd.Function):
    """One link of the autograd chain: it passes the loss on and stands for one parameter's computation."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, parameter: Tensor, compute: EmulatedCompute, index: int) -> Tensor:  # type: ignore[override]
        ctx.save_for_backward(parameter)
        ctx.compute, ctx.index = compute, index
        return loss.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None, None]:  # type: ignore[override]
        ctx.compute.backward_through(ctx.index)
        (parameter,) = ctx.saved_tensors
        return gradient, parameter * (GRADIENT_RATIO * gradient), None, None


class EmulatedObjective(Objective):
    name: str = "emulated"

    def __call__(self, model: Model, inputs: Tensor, targets: Tensor) -> Tensor:
        return model(inputs)


@contextmanager
def lasting(seconds: float, traffic: Traffic) -> Iterator[None]:
    """Pads the context by sleeping until it has taken ``seconds``, not counting its waiting for other workers."""
    started = time.perf_counter() - traffic.exposed_seconds
    yield
    _sleep_until(started + traffic.exposed_seconds + seconds)


def _sleep_until(moment: float) -> None:
    """Sleeps until an absolute time, so that a late wake-up shortens the next sleep."""
    if (seconds := moment - time.perf_counter()) > 0:
        time.sleep(seconds)
