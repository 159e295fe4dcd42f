"""The workers' agreement on their mean loss, and on when to stop.

The strategy sends the loss, and whether a worker was asked to stop, about once a second. All workers must
choose the same steps for that. So they compute the next one from numbers that they have exchanged before. Workers that used
their own clocks would drift apart and hang.

Some strategies do not wait for all workers in every step. Their workers do not wait for facts either: facts sent in one exchange
are received in the next, so a stop request is heard after two. One exchange is always in flight, so a lost worker is noticed
within a step. The logged loss is then each worker's own. The last mean over workers is logged beside it, as ``mean_loss``.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from disttrain.strategies.base import Strategy
from disttrain.worlds.world import InFlight

SECONDS_BETWEEN = 1.0  # a stop request waits up to this long; an exchange is 40 bytes
SECONDS_BETWEEN_LATE = 3.0  # a stop request waits twice this; a worker that is further behind is waited for


@dataclass
class LossMean:
    """A running mean. Losses on a GPU are added there, and read only when the mean is: reading one waits for the GPU."""

    total: float | Tensor = 0.0
    count: float = 0.0

    def state(self) -> list[float]:
        return [float(self.total), self.count]

    def add(self, total: float | Tensor, count: float) -> None:
        self.total, self.count = self.total + total, self.count + count

    def take(self) -> float:
        mean = float(self.total) / self.count if self.count else float("nan")
        self.total = self.count = 0.0
        return mean


class Agreement:
    """Exchanges losses and stop requests. It is called in every step, but exchanges only in a few.

    In every multiple of ``log_every``, workers exchange and wait, so that the logged loss covers exactly these steps.

    Attributes:
        own: this worker's mean loss since the last exchange.
        loss: the mean loss since it was last taken: the workers' mean, or this worker's own if facts arrive late.
        metrics: ``mean_loss``, the last mean over workers that has arrived, if facts arrive late.
        stop: whether a worker wanted to stop at the last exchange; ``finished``: whether one called the run finished.
        next: the step of the next exchange.
        until_next: the usual number of steps between two exchanges, if facts arrive late.
    """

    def __init__(
        self, strategy: Strategy, log_every: int, last_step: int, step: int = 0, weight: Callable[[], float] = lambda: 1.0
    ) -> None:
        """``weight`` returns by how much this worker's loss of the last step counts."""
        self._weight = weight
        self._strategy, self._log_every, self._last_step = strategy, log_every, last_step
        self._since, self._started = step, time.perf_counter()
        self.next, self.until_next = step + 1, 1
        self._flight: InFlight | None = None
        self._late = strategy.agrees_late
        self.own, self.loss, self.stop, self.finished = LossMean(), LossMean(), False, False
        self.metrics: dict[str, float] = {}

    def step(
        self, step: int, loss: float | Tensor | None, stop_requested: bool, exchange: bool = False, finished: bool = False
    ) -> None:
        """Adds this worker's loss of ``step``. Exchanges if it is time, or if ``exchange`` is set (the same on all workers)."""
        weight = self._weight()
        counted = (0.0, 0.0) if loss is None else (loss * weight, weight)
        # Told only when a record is due: which step is the last must not depend on the time.
        self._finishes = finished and (exchange or self._late or step % self._log_every == 0)
        if self._strategy.agrees_late:
            if not self._late:  # keep losses from the end of a warm-up that were not exchanged yet
                self.loss.add(*self.own.state())
            self._late = True
            self.loss.add(*counted)
        self.own.add(*counted)
        if self._late:
            self._step_late(step, stop_requested)
        elif step >= self.next or exchange:
            total, count, until_next = self._heard(self._strategy.agree(self._facts(step, stop_requested, SECONDS_BETWEEN)))
            self.loss.add(total, count)
            next_log = step - step % self._log_every + self._log_every
            self.next = min(step + until_next, next_log, max(self._last_step, step + 1))

    def _step_late(self, step: int, stop_requested: bool) -> None:
        """Receives the facts that were sent in the last exchange, and sends new ones."""
        if self._flight is not None:
            self._flight.raise_if_failed()
        if step < self.next:
            return
        flight, self._flight = self._flight, None
        until_next = 1
        if flight is not None:
            total, count, until_next = self._heard(flight.take())
            self.metrics, self.until_next = {"mean_loss": total / (count or float("nan"))}, until_next
        if step < self._last_step and not self.stop:  # after the last step, nothing may stay in flight
            self._flight = self._strategy.agree_later(self._facts(step, stop_requested, SECONDS_BETWEEN_LATE))
        self.next = min(step + until_next, max(self._last_step, step + 1))

    def restart(self, step: int) -> None:
        """Begins anew together with a newcomer, which has no part in what is in flight. Stop requests are repeated anyway.

        The next exchange is as far away as usual, so that nobody waits for the newcomer while it receives its state.
        """
        if self._flight is not None:
            self._flight.take()
        self._flight, self.next = None, min(step + self.until_next, max(self._last_step, step + 1))

    def _facts(self, step: int, stop_requested: bool, seconds_between: float) -> Tensor:
        seconds_per_step = (time.perf_counter() - self._started) / max(1, step - self._since)
        until_next = max(1.0, seconds_between / seconds_per_step)
        mine = [*self.own.state(), float(stop_requested), min(until_next, 1e6), float(self._finishes)]
        self.own, self._since, self._started = LossMean(), step, time.perf_counter()
        return torch.tensor([mine], dtype=torch.float64)

    def _heard(self, means: Tensor) -> tuple[float, float, int]:
        """Sum and count of losses, and the number of steps to the next exchange."""
        total, count, stop, until_next, finished = means[0].tolist()
        self.stop, self.finished = stop + finished > 0, finished > 0
        return total, count, int(until_next)
