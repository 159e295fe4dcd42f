"""The status of a worker in an elastic run. It piggybacks on the rounds, as their ``Progress``, so nothing more is sent."""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Literal

from torch import Tensor

from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.status import StatusExchange
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.hub.protocol.messages import Progress, Record, Validation
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of, trains_on
from disttrain.worlds.timer import Effort

FIRST_WINDOW = 2
"""The least number of timed steps in a worker's first effort."""


class PiggybackedStatus(StatusExchange):
    """Puts this worker's status into each round, and reads the other workers' from the rounds' records.

    The logged loss is this worker's own, and ``mean_loss`` is the last round's. A follower of a sharded worker has no ``world``.
    It gets the efforts from its leader, and must ask the leader for the rest.

    The lane's jobs call :meth:`note_record` and :meth:`retract_progress`. Both only append to a deque, from which the loop's
    thread pops, so there is no lock. The member's thread for stop requests sets ``wish`` and reads :attr:`stop`. The loop's
    thread does the rest.

    Attributes:
        wish: this worker's request to stop or finish the run, at a step that all agree on.
        efforts: the workers' timings that the balancer has not got yet, each with the tick at which it is due.
        validation: this site's latest validation, which is sent with every round.
        rates: the optimizer's settings for the next step, if all workers must make it with the same.
        clip_norm: the bound of the loop's clipping in that step, if it has clipped.
        sends_metrics: False under differential privacy, which covers only the deltas.
    """

    def __init__(self, strategy: Strategy, balancer: Balancer, world: ElasticWorld | None) -> None:
        super().__init__(strategy, balancer)
        self._shard_group = strategy.world.shard_group
        if world is not None:
            self._world, self._log = world, world.log
        self.rates: tuple[float, ...] | None = None
        self.clip_norm: float | None = None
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

    def start_logging(self, log_every: int, last_step: int, step: int) -> None:
        self.forget()  # a checkpoint's losses belong to no round of this start

    def count(self, loss: float | Tensor | None, weight: float = 1.0, tokens: int = 0) -> None:
        """Counts a step in which this worker has trained.

        ``weight`` is ignored, because a record weighs losses by their tokens.
        """
        super().count(loss)
        self._steps += 1
        self._tokens += tokens
        self._own_tokens += tokens

    def forget(self) -> None:
        self._steps = self._tokens = 0
        self.own.take()
        self._taken_back.clear()

    def end_step(self, step: int, stop: bool = False, finished: bool = False, at_once: bool = False) -> None:
        """Reads the rounds that are due.

        ``stop`` is ignored: the member polls for it, since it may come while this worker waits.
        """
        if self._shard_group.is_leader:
            self._log.note_progress()
        if finished:
            self.wish = "finish"
        self.receive_due_rounds()

    def receive_due_rounds(self) -> None:
        """Gives the balancer the efforts that are due at this tick. All processes of a sharded worker must call it."""
        for efforts in self._shard_group.from_leader(self._due_efforts):
            self._balancer.receive_efforts({worker: Effort(*each) for worker, each in efforts.items()})

    def _due_efforts(self) -> list[dict[int, Effort]]:
        tick, due = self._balancer.tick, []
        if self._world.rounds is not None:
            self._world.rounds.wait_for_due_rounds(tick)  # they may have named this tick as the last
        while self.efforts and self.efforts[0][0] <= tick:  # all have these by now, and perhaps no later one
            due.append(self.efforts.popleft()[1])
        return due

    def common_settings(self) -> tuple[tuple[float, ...] | None, float | None]:
        """Returns the :attr:`rates` and the :attr:`clip_norm` of the first worker that has sent each for the last round."""

        def of_the_record() -> tuple[tuple[float, ...] | None, float | None]:
            if self._log.is_cut_off:
                return None, self.clip_norm
            sent = [each.progress for each in self._log.last.contributions]
            rates = next((each.rates for each in sent if each.rates), None)
            return rates, next((each.clip_norm for each in sent if each.clip_norm), None)

        return self._shard_group.from_leader(of_the_record)

    def end_at(self, step: int, is_early: bool) -> None:
        """Notes the agreed last step of workers that train on while rounds are late. Other workers end at the last tick."""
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
        if not self._shard_group.is_leader:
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

    def retract_progress(self, progress: Progress) -> None:
        """Runs on the lane when a round has closed without this worker. Under a backlog, its work counts in the next round."""
        if trains_on(self._strategy):
            self._taken_back.append(progress)

    def take_progress(self, tick: int) -> Progress:
        """Returns the status for the round that starts at ``tick``, and begins to count for the next one."""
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
            non_finite=self._strategy.context.validity.faults,
            epochs=self._balancer.epochs,
            validation=self.validation,
            rates=self.rates,
            clip_norm=self.clip_norm,
        )
        if self._tokens and not self._world.is_private:
            self._tokens_under_way[tick] = self._tokens
        self._steps = self._tokens = 0
        if self.sends_metrics:
            return progress
        return Progress(steps=progress.steps, wish=self.wish, lag=progress.lag, rates=self.rates, clip_norm=self.clip_norm)

    def _take_effort(self, step: int) -> Effort | None:
        """Returns this worker's effort if one is due.

        The first effort goes with the first round that waits for this worker, so that a slow newcomer holds nobody up for long.
        """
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
