"""Times a program's steps in one process. On a GPU it records events, and waits for them only when it is read.

A step lasts from the end of one backward pass to the end of the next step's. Workers leave those ends together.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from disttrain.core.wrapping import replaced
from disttrain.worlds.traffic import Moment, moment_on

Interval = tuple[Moment, Moment]


class StepSeconds(NamedTuple):
    whole: float
    """Without the pauses."""
    in_loaders: float
    """In torch's data loaders."""
    between_steps: float
    """From the optimizer's step to the next forward pass, and in data loaders at any other time."""
    in_optimizers: float
    num_pauses: int
    in_the_swap: float = 0.0
    """In the optimizer that works inside the program's."""


@dataclass
class _OpenStep:
    start: Moment
    loads: list[Interval] = field(default_factory=list)
    gaps: list[Interval] = field(default_factory=list)
    pauses: list[Interval] = field(default_factory=list)
    optimizer_steps: list[Interval] = field(default_factory=list)
    swaps: list[Interval] = field(default_factory=list)


class StepClock:
    """The loop's thread calls the methods, or autograd's while that one waits."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._loop = threading.current_thread()
        self._step = _OpenStep(self.now())
        self._stepped: Moment | None = None
        self._is_paused = False
        self._ended: list[tuple[_OpenStep, Moment]] = []

    def now(self) -> Moment:
        return moment_on(self._device)

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Context in which a data loader is asked for a batch. Any thread may enter it, and only the loop's counts."""
        if threading.current_thread() is not self._loop:
            yield
            return
        start = self.now()
        try:
            yield
        finally:
            self._step.loads.append((start, self.now()))
            if self._stepped is None:
                self._step.gaps.append(self._step.loads[-1])

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Context whose time is left out of the step. A GPU does nothing else meanwhile.

        It has no effect between two steps, because that time counts alike under all exchanges.
        """
        if self._is_paused or self._stepped is not None:
            yield
            return
        self._wait_for_the_device()
        start = self.now()
        with replaced(self, "_is_paused", True):
            yield
        self._wait_for_the_device()
        self._step.pauses.append((start, self.now()))

    @contextmanager
    def in_the_swap(self) -> Iterator[None]:
        start = self.now()
        yield
        self._step.swaps.append((start, self.now()))

    def _wait_for_the_device(self) -> None:
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)

    def before_the_optimizer(self) -> Moment:
        self.before_forward()  # with several optimizers, the time since the last one
        return self.now()

    def after_the_optimizer(self, start: Moment) -> None:
        self._stepped = self.now()
        self._step.optimizer_steps.append((start, self._stepped))

    def before_forward(self) -> None:
        if self._stepped is not None:
            self._step.gaps.append((self._stepped, self.now()))
        self._stepped = None

    def in_backward(self) -> None:
        """A loop may step one optimizer between a forward pass and its backward pass. That is no time between two steps."""
        self._stepped = None

    def end_step(self) -> None:
        end = self.now()
        self._ended.append((self._step, end))
        self._step = _OpenStep(end)

    @property
    def num_steps(self) -> int:
        return len(self._ended)

    def take(self) -> list[StepSeconds]:
        """Returns the steps that have ended since the last call."""
        ended = self._ended
        self._ended = []
        return [
            StepSeconds(
                whole=_seconds(step.start, end) - _total(step.pauses),
                in_loaders=_total(step.loads),
                between_steps=_total(step.gaps),
                in_optimizers=_total(step.optimizer_steps),
                num_pauses=len(step.pauses),
                in_the_swap=_total(step.swaps),
            )
            for step, end in ended
        ]


def _total(intervals: list[Interval]) -> float:
    return sum(_seconds(*each) for each in intervals)


def _seconds(start: Any, end: Any) -> float:
    if isinstance(start, float):
        return float(end - start)
    end.synchronize()
    return float(start.elapsed_time(end) / 1000)
