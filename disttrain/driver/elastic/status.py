"""The status of a worker in an elastic run. It rides with the rounds, as their ``Progress``, so nothing more is exchanged."""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Literal

from torch import Tensor

from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.status import StatusExchange
from disttrain.hub.protocol.messages import Progress, Record, Validation
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of, trains_on
from disttrain.worlds.elastic_world import ElasticWorld
from disttrain.worlds.timer import Effort

FIRST_WINDOW = 2


class PiggybackedStatus(StatusExchange):
    """The loss is this worker's own, and ``mean_loss`` the last round's.

    A follower of a sharded worker has no ``world``. It only learns the efforts, and asks its leader for the rest.

    Attributes:
        wish: that the run stops or is finished, at a step that all agree on.
        efforts: those that are not heard yet, with the tick at which they are due.
        validation: this site's latest, which rides with every round.
        rates: the optimizer's settings for the next step, if all workers must make it with the same.
        sends_figures: False under differential privacy, which covers only the deltas.
    """

    def __init__(self, strategy: Strategy, balancer: Balancer, world: ElasticWorld | None) -> None:
        super().__init__(strategy, balancer)
        self._site = strategy.world.site
        if world is not None:
            self._world, self._log = world, world.log
        self.rates: tuple[float, ...] | None = None
        self.wish: Literal["stop", "finish"] | None = None
        self.efforts: deque[tuple[int, dict[int, Effort]]] = deque()
        self.validation: Validation | None = None
        self.sends_metrics = True
        self._steps = self._tokens = 0  # since the last round
        self._own_tokens = 0
        self._tokens_under_way: dict[int, int] = {}  # by the tick of their round
        self._taken_back: deque[Progress] = deque()
        self._agreed_end: int | None = None
        self._ends_early = not trains_on(strategy)
        self._has_reported = False
        self._is_late = self._loop_ends_steps = True

    def keep_records(self, log_every: int, last_step: int, step: int) -> None:
        self.forget()  # a checkpoint's losses belong to no round of this start

    def count(self, loss: float | Tensor | None, weight: float = 1.0, tokens: int = 0) -> None:
        """Losses count equally here, for a record weighs them by their tokens."""
        super().count(loss)
        self._steps += 1
        self._tokens += tokens
        self._own_tokens += tokens

    def forget(self) -> None:
        self._steps = self._tokens = 0
        self.own.take()
        self._taken_back.clear()

    def end_step(self, step: int, stop: bool = False, finished: bool = False, at_once: bool = False) -> None:
        """Hears the rounds that are due. A stop request is the member's business, since it may come while this worker waits."""
        if self._site.is_leader:
            self._log.note_progress()
        if finished:
            self.wish = "finish"
        self.hear_due_rounds()

    def hear_due_rounds(self) -> None:
        for efforts in self._site.from_leader(self._due_efforts):
            self._balancer.hear({worker: Effort(*each) for worker, each in efforts.items()})

    def _due_efforts(self) -> list[dict[int, Effort]]:
        tick, due = self._balancer.tick, []
        if self._world.rounds is not None:
            self._world.rounds.wait_for_due_rounds(tick)  # they may have named this tick as the last
        while self.efforts and self.efforts[0][0] <= tick:  # all have these by now, and perhaps no later one
            due.append(self.efforts.popleft()[1])
        return due

    def common_rates(self) -> tuple[float, ...] | None:
        """Returns the :attr:`rates` of the first worker that has trained for the last round; None if none has."""

        def of_the_record() -> tuple[float, ...] | None:
            told = (each.progress.rates for each in self._log.last.contributions if each.progress.rates)
            return None if self._log.is_cut_off else next(told, None)

        return self._site.from_leader(of_the_record)

    def end_at(self, step: int, is_early: bool) -> None:
        """Notes the last step of workers that have trained on. That of others is the last tick."""
        self._agreed_end, self._ends_early = step, is_early

    @property
    def last_step(self) -> int | None:
        """The step after which all stop, once they have agreed on one."""
        return self._agreed_end if trains_on(self._strategy) else self._log.last.stop_at

    @property
    def stop(self) -> bool:
        """Whether all have agreed to stop after this step, or this worker is cut off for good."""
        last = self.last_step if self._ends_early else None
        return bool(self._log.connection.given_up) or (last is not None and self._balancer.step >= last)

    @property
    def finished(self) -> bool:
        return self._log.last.finished and not self._log.is_cut_off

    @property
    def metrics(self) -> dict[str, float]:
        if not self._site.is_leader:
            return {}
        last = self._log.last
        self._metrics |= {} if last.loss is None else {"mean_loss": last.loss}
        return self._metrics | ({"contributors": len(last.contributors)} if last.number else {})

    @property
    def tokens(self) -> int:
        """The tokens of all workers since the run was last started. For rounds that are still open, it is an estimate."""
        if self._world.is_private:  # a site knows only its own
            return self._own_tokens
        last = self._log.last
        self._tokens_under_way = {tick: tokens for tick, tokens in self._tokens_under_way.items() if tick > last.tick}
        own = self._tokens + sum(self._tokens_under_way.values())
        return last.tokens + round(own * len(self._world.members) / (self._balancer.last_weight or 1))

    def take_back(self, progress: Progress) -> None:
        """Runs on the lane. A strategy with a backlog keeps the work of a round that has closed without it."""
        if trains_on(self._strategy):
            self._taken_back.append(progress)

    def take_progress(self, tick: int) -> Progress:
        while self._taken_back:
            earlier = self._taken_back.popleft()
            self._steps += earlier.steps
            self._tokens += earlier.tokens
        loss = self.own.take()
        progress = Progress(
            steps=self._steps,
            tokens=self._tokens,
            loss=loss if math.isfinite(loss) else None,
            wish=self.wish,
            lag=rounds_of(self._strategy).cadence.in_flight,
            effort=self._take_effort(tick),
            non_finite=self._strategy.context.soundness.faults,
            epochs=self._balancer.epochs,
            validation=self.validation,
            rates=self.rates,
        )
        if self._tokens and not self._world.is_private:
            self._tokens_under_way[tick] = self._tokens
        self._steps = self._tokens = 0
        without_figures = Progress(steps=progress.steps, wish=progress.wish, lag=progress.lag, rates=progress.rates)
        return progress if self.sends_metrics else without_figures

    def _take_effort(self, step: int) -> Effort | None:
        """The first goes with the first round that waits for this worker, so that a slow newcomer holds nobody up for long."""
        if self._has_reported:
            return super()._take_effort(step)
        is_member = self._log.worker in self._log.last.members
        self._has_reported = self._balancer.measures and is_member and self._strategy.context.step_timer.steps >= FIRST_WINDOW
        return self._balancer.take_effort() if self._has_reported else None

    def restore_efforts(self, saved: Sequence[tuple[int, Mapping[int, Sequence[int]]]]) -> None:
        self.efforts = deque((step, {worker: Effort(*each) for worker, each in received.items()}) for step, received in saved)

    def note_record(self, record: Record) -> None:
        """Runs on the lane, for every record that this worker goes through."""
        efforts = {self._world.site_of(each.worker): each.progress.effort for each in record.contributions}
        if any(efforts.values()):
            due = record.tick + max(each.progress.lag for each in record.contributions)
            self.efforts.append((due, {worker: Effort(*each or ()) for worker, each in efforts.items()}))
