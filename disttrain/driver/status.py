"""Exchanges the workers' status: one small message with their loss, their speed, and whether they want to stop.

Every worker's driver sends it by ``Strategy.agree``, an all-reduce mean. `balance/` gives slow workers fewer samples or steps. It
times windows of a few steps, and the status is sent at the end of each. A loop that logs metrics also sends it about once a
second. All workers must choose the same steps for that, so they compute the next step from numbers that they have exchanged
before. Workers that used their own clocks would drift apart and hang.

A strategy with ``agrees_late`` does not wait for all workers in every step. Its workers do not wait for a status either: they
receive it some steps after sending, so a stop request takes up to two intervals. The logged loss is then each worker's own, and
``mean_loss`` is the last mean over workers. In an elastic run, the status piggybacks on the rounds: see
`elastic_runs/driver/status.py`.
"""

import sys
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.driver.balance.balancer import Balancer
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.timer import Effort
from disttrain.worlds.world import InFlight

SECONDS_BETWEEN = 1.0  # a stop request waits up to this long
SECONDS_BETWEEN_LATE = 3.0  # a stop request waits twice this; a worker that is further behind is waited for


class Status(NamedTuple):
    """The first 40 bytes of the message. Workers receive the means. At the end of a window, a table of efforts follows."""

    loss: float
    """The sum of the weighted losses since the last message."""
    weight: float
    stop: float
    """1 if this worker asks to stop, else 0. So the mean is positive if any worker does. ``finished`` works the same way."""
    finished: float
    until_next: float
    """The steps until the next message, as this worker proposes them from its own clock. All follow the mean."""


@dataclass
class LossMean:
    """A running mean. Losses on a GPU are added there, and read only when the mean is: reading one waits for the GPU."""

    total: float | Tensor = 0.0
    count: float = 0.0

    def state(self) -> list[float]:
        return [float(self.total), self.count]

    def add(self, total: float | Tensor, count: float) -> None:
        self.total = self.total + total
        self.count = self.count + count

    def take(self) -> float:
        mean = float(self.total) / self.count if self.count else float("nan")
        self.total = 0.0
        self.count = 0.0
        return mean


@dataclass(eq=False)
class _Sent:
    """A status message that was sent after ``step``, and is read only later."""

    step: int
    due: int
    """The step after which the means are read."""
    has_efforts: bool
    means: InFlight | Tensor

    def wait(self) -> Tensor:
        if isinstance(self.means, InFlight):
            self.means = self.means.take()
        assert isinstance(self.means, Tensor)
        return self.means


class StatusExchange:
    """Sends and receives the status through the strategy. The loop's thread calls it after every step, but few steps exchange.

    All workers must make the same calls.

    Attributes:
        own: this worker's mean loss since the last message.
        loss: the mean loss since :meth:`take_loss`: the workers' mean, or this worker's own if messages arrive late.
    """

    def __init__(self, strategy: Strategy, balancer: Balancer) -> None:
        self._strategy = strategy
        self._balancer = balancer
        self.own = LossMean()
        self.loss = LossMean()
        self._metrics: dict[str, float] = {}
        self._stop = False
        self._finished = False
        self._is_late = False  # whether messages are read some steps after they were sent
        self._loop_ends_steps = False  # whether the loop calls end_step(); if not, only the balancer's windows cause messages
        self._log_every = 1
        self._last_step = sys.maxsize
        self._next = sys.maxsize  # the step after which the next message is due
        self._until_next = 1  # the steps between late messages, as last agreed
        self._sent_step = 0  # the step of the last message sent
        self._received_step = 0  # the step of the newest message received
        self._sent_at = strategy.context.step_timer.clock()
        self._sent: list[_Sent] = []

    def start_logging(self, log_every: int, last_step: int, step: int) -> None:
        """Prepares for a loop that logs its loss every ``log_every`` steps, from ``step`` on.

        Workers that wait for each other exchange in every multiple of ``log_every``, so that the logged loss covers these steps.
        """
        self._log_every = log_every
        self._last_step = last_step
        self._is_late = rounds_of(self._strategy).agrees_late
        self._sent_step = step
        self._next = step + 1
        self._sent_at = self._strategy.context.step_timer.clock()

    @property
    def stop(self) -> bool:
        """Whether all workers know by now that some worker wants to stop."""
        return self._stop

    @property
    def finished(self) -> bool:
        """Whether a worker has ended the run as finished, and not as interrupted."""
        return self._finished

    @property
    def metrics(self) -> dict[str, float]:
        return self._metrics

    def count(self, loss: float | Tensor | None, weight: float = 1.0, tokens: int = 0) -> None:
        """Counts a step in which this worker has trained. Only the subclass for elastic runs uses ``tokens``."""
        if loss is not None:
            self.own.add(loss * weight, weight)
            if self._is_late:
                self.loss.add(loss * weight, weight)

    def take_loss(self) -> float:
        """Returns the loss to log, and resets it.

        If this worker has skipped all steps since the last call, returns the others'.
        """
        return self.loss.take() if self.loss.count else self.metrics.get("mean_loss", float("nan"))

    def exchanges_after(self, step: int) -> bool:
        """Returns whether workers may send a message after ``step``, or learn that it is the last step."""
        may_receive = self._loop_ends_steps and any(step >= sent.due for sent in self._sent)
        return may_receive or step >= self._next or self._balancer.ends_window(step)

    def after_optimizer_step(self, step: int) -> None:
        """Exchanges the efforts of a loop that does not call :meth:`end_step`."""
        if self._balancer.measures and not self._loop_ends_steps:
            self._exchange(step)

    def end_step(self, step: int, stop: bool = False, finished: bool = False, at_once: bool = False) -> None:
        """Ends a step with this worker's requests to ``stop``, or to end the run as ``finished``.

        Exchanges the status if it is due.

        ``at_once`` must be the same on all workers. With it, workers that wait for each other exchange now.
        """
        self._loop_ends_steps = True
        self._exchange(step, stop, finished, at_once)

    def _exchange(self, step: int, stop: bool = False, finished: bool = False, at_once: bool = False) -> None:
        is_due = (self._loop_ends_steps and step >= self._next) or self._balancer.ends_window(step)
        if rounds_of(self._strategy).agrees_late:
            self._receive_late(step)
            if is_due:
                self._send_late(step, stop, finished)
        elif is_due or at_once:
            steps_since_log = step % self._log_every
            # A run finishes only in a logging step, so that it is reproducible: the other messages' steps depend on the clock.
            is_logging_step = at_once or not steps_since_log
            message = self._message(step, stop, finished and is_logging_step, SECONDS_BETWEEN, self._take_effort(step))
            status = self._receive(self._strategy.agree(message))
            self.loss.add(status.loss, status.weight)
            self._schedule(step, min(int(status.until_next), self._log_every - steps_since_log))

    def _send_late(self, step: int, stop: bool, finished: bool) -> None:
        """Starts a message without waiting for it, and decides when it is read.

        A message with efforts is read when workers wait for each other anyway: in the step that applies the mean of the round
        that has just ended. If none has, it is read a window later. Any other message is read when the next one is sent.
        """
        self._schedule(step, self._until_next)
        effort = self._take_effort(step)
        total_steps = self._strategy.context.total_steps
        efforts_due = step + (rounds_of(self._strategy).steps_to_landing or self._balancer.window)
        if total_steps is not None and efforts_due > total_steps:
            effort = None  # the run ends before they could be used
        has_news = effort is not None or self._loop_ends_steps
        if has_news and step < self._last_step and not self.stop:  # after the last step, nothing may be sent
            flight = rounds_of(self._strategy).agree_later(self._message(step, stop, finished, SECONDS_BETWEEN_LATE, effort))
            due = self._next if effort is None else min(efforts_due, self._last_step)
            self._sent.append(_Sent(step, due, effort is not None, flight))

    def _receive_late(self, step: int) -> None:
        """Reads the messages that are due. A message with efforts is due at the end of the next window, at the latest."""
        if not self._is_late:  # keep losses from the end of a warm-up that were not exchanged yet
            self._is_late = True
            self.loss.add(*self.own.state())
        ends_window = self._balancer.ends_window(step)
        for sent in list(self._sent):
            if isinstance(sent.means, InFlight):
                sent.means.raise_if_failed()
            if step >= sent.due or (sent.has_efforts and ends_window):
                self._sent.remove(sent)
                status = self._receive(sent.wait())
                if sent.step > self._received_step:
                    self._received_step = sent.step
                    self._until_next = int(status.until_next)
                    if status.weight:
                        self._metrics["mean_loss"] = status.loss / status.weight

    def _schedule(self, step: int, until_next: int) -> None:
        """Sets the step of the next message: ``until_next`` steps from now, or the run's last step if that comes first."""
        if self._loop_ends_steps:
            self._next = min(step + until_next, max(self._last_step, step + 1))

    def flush(self) -> None:
        """Waits for the messages in flight, so that none is left when the process ends."""
        for sent in self._sent:
            sent.wait()

    def forget(self) -> None:
        """Drops the messages in flight, because the run goes on from a saved state."""
        self.flush()
        self._sent = []
        self._received_step = 0

    def _take_effort(self, step: int) -> Effort | None:
        """Returns this worker's timing of the window that ends with ``step``; None if none ends."""
        return self._balancer.take_effort() if self._balancer.ends_window(step) else None

    def _message(self, step: int, stop: bool, finished: bool, seconds_between: float, effort: Effort | None) -> Tensor:
        """Returns the message as one row of float64: a :class:`Status`, and with an ``effort`` a slot for each worker's.

        This worker fills only its own slot, and sends zeros in the others. It begins a new sum of losses.
        """
        now = self._strategy.context.step_timer.clock()
        until_next = seconds_between * max(1, step - self._sent_step) / max(1e-9, now - self._sent_at)
        until_next = min(max(1.0, until_next), 1e6)
        total, weight = self.own.state()
        numbers = list(Status(total, weight, float(stop), float(finished), until_next))
        self.own = LossMean()
        self._sent_step = step
        self._sent_at = now
        if effort is not None:
            world = self._strategy.world
            for worker in range(world.size):
                numbers.extend(effort if worker == world.rank else Effort())
        return torch.tensor([numbers], dtype=torch.float64, device="cpu")

    def _receive(self, means: Tensor) -> Status:
        """Notes the stop requests in the ``means`` of a message, and passes its efforts to the balancer."""
        numbers = means[0].tolist()
        status = Status(*numbers[: len(Status._fields)])
        if status.finished > 0:
            self._finished = True
        if status.stop > 0 or status.finished > 0:
            self._stop = True
        # All other workers have sent zeros in a worker's slot, so the mean times the world's size is what that one has sent.
        table = [round(mean * self._strategy.world.size) for mean in numbers[len(status) :]]
        if table:
            width = len(Effort._fields)
            efforts = [Effort(*table[start : start + width]) for start in range(0, len(table), width)]
            self._balancer.receive_efforts(dict(enumerate(efforts)))
        return status
