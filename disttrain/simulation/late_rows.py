"""Replays an elastic run whose rounds were late, from its workers' timelines and each round's contributors.

The replay goes tick by tick. Before each tick, every row makes the steps that its worker had made by then.
"""

from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.config import RunConfig
from disttrain.config.batches import batch_rules, slot_among
from disttrain.core.random import Stream, key
from disttrain.driver.balance.allocation import Row
from disttrain.recording.timeline import Step, Timeline
from disttrain.simulation.coordinated_world import CoordinatedWorld, RoundOutcome
from disttrain.simulation.engine import Engine
from disttrain.simulation.gradients import WorkerGradients, stacked_batches
from disttrain.simulation.replicas import Replicas
from disttrain.strategies.auto.strategy import AutoConfig
from disttrain.strategies.roles import ToleratesLateRounds
from disttrain.tasks.data import Corpus, make_order
from disttrain.tasks.objectives.base import Objective
from disttrain.tasks.objectives.logits import units_in
from disttrain.tasks.passes import passes_of, weigher


class ReplayedWorkers:
    """The workers of a replayed run, as one row for each timeline.

    ``contributors`` takes a tick and a fragment, and returns the outcome of their next round.

    Attributes:
        steps: each row's number of steps so far.
        losses: the losses of all steps since the caller last cleared this list.
    """

    def __init__(
        self,
        config: RunConfig,
        module: nn.Module,
        corpus: Corpus,
        objective: Objective,
        timelines: Sequence[Timeline],
        contributors: Callable[[int, int], RoundOutcome],
    ) -> None:
        self._training, self._corpus, self._timelines = config.training, corpus, timelines
        training, self._founders = config.training, timelines[0].head.founders
        self.ticks = self.tokens = 0
        self.steps = [0] * len(timelines)
        self.losses: list[float] = []
        sites = [each.head.site for each in timelines]
        self.world = CoordinatedWorld(sites, self._founders, lambda fragment: contributors(self.ticks, fragment))
        self.replicas, self.strategy = Replicas(module, len(timelines)), _with_fixed_timings(config).build_strategy()
        self.strategy.context.notify = lambda _: None
        self.strategy.context.may_be_late = True
        optimizing = config.optimizer.build, config.lr_multiplier, training.clip_norm, training.seed
        self.engine = Engine(self.replicas, self.strategy, self.world, *optimizing)
        if not isinstance(self.strategy, ToleratesLateRounds) or self.strategy.backlog is None:
            raise ValueError("no round of this strategy is ever late: use auto, or thin_link with waits=false")
        self._late_strategy, self._backlog = self.strategy, self.strategy.backlog
        self._order = make_order(config.partition, corpus.train, self._founders, training.seed)
        self._weigh, self._least = weigher(objective, corpus.train), batch_rules(config, module, self.strategy).least
        self._gradients = WorkerGradients(self.replicas, objective, training.seed, 1, partial(training.autocast, "cpu"))
        self._gradients.choose(*stacked_batches(corpus.train, self._slot(1, Step(), 0)[None]), "loop")
        self._gradients.reseed(key(training.seed, Stream.WORKER, 0, self.world.ids))
        # For each row that is loading a snapshot: the tick and step at which it returns, and its model and backlog until then.
        self._away: dict[int, tuple[int, int, Tensor, Any]] = {}
        self._jumps = [list(each.jumps) for each in timelines]

    def tick(self) -> None:
        for row in range(len(self.steps)):
            self._follow_jumps(row)
        self.ticks += 1
        entries = {row: each.ticks[self.ticks] for row, each in enumerate(self._timelines) if row not in self._away}
        for row, entry in entries.items():
            self._train(row, min(self.ticks + entry.late, self._training.steps))
        self._set_work(self.ticks)
        with torch.no_grad():
            self.strategy.after_step()
        if timetable := self._timetable():
            self.strategy.shared["timetable"].copy_(torch.tensor([timetable]))

    @torch.no_grad()
    def finish(self) -> Tensor:
        """Makes the last exchanges, and returns the result ``[1, d]``."""
        self._set_work(self.ticks + 1)
        return self.strategy.finish().clone()

    def _set_work(self, tick: int) -> None:
        self.strategy.work = torch.tensor([each.ticks[tick].work for each in self._timelines], dtype=torch.float64)

    def _timetable(self) -> tuple[int, ...]:
        """Returns the new timetable, if this tick has changed it. Workers that had left by then have not recorded the change."""
        pairs = ((each.ticks[self.ticks - 1].timetable, each.ticks[self.ticks].timetable) for each in self._timelines)
        return next((now for before, now in pairs if now != before), ())

    def _follow_jumps(self, row: int) -> None:
        """Replays a row's loading of a snapshot. The row takes no part in the ticks that the snapshot covers."""
        jumps, x = self._jumps[row], self.replicas.x
        if row not in self._away and jumps and jumps[0].from_tick == self.ticks:
            jump = jumps.pop(0)
            self._train(row, min(jump.from_step, self._training.steps))
            self._away[row] = jump.to_tick, jump.to_step, x[row].clone(), deepcopy(self._backlog.rows[row])
        if row in self._away and self._away[row][0] == self.ticks:
            self.strategy.settle()
            _, self.steps[row], x[row], self._backlog.rows[row] = self._away.pop(row)
            self._late_strategy.rejoin(row)
            self._follow_jumps(row)

    def _train(self, row: int, last_step: int) -> None:
        while self.steps[row] < last_step:
            self.steps[row] += 1
            step = self.steps[row]
            entry = self._timelines[row].steps[step]
            if entry.does == "trains":
                self._compute(row, step, entry)
                self.engine.step_alone(row, step - 1, entry.warm_up)
            self._late_strategy.count_step(entry.does == "misses", row)

    def _compute(self, row: int, step: int, entry: Step) -> None:
        shares = Row(self._training.batch_size // self._founders, entry.samples)
        indices = shares.indices(self._timelines[row].head.site, partial(self._slot, step, entry))
        parts = passes_of(indices, shares.slot // self._training.gradient_accumulation, self._weigh, self._least)
        passes = [(*self._corpus.train.batch(each.indices), each.divisor) for each in parts]
        self.losses.append(float(self._gradients.of_passes(row, passes)))
        self.tokens += sum(units_in(self._corpus.task, each[1]) for each in passes)

    def _slot(self, step: int, entry: Step, site: int) -> Tensor:
        return slot_among(self._order, self._training, self._founders, entry.lacks_founders, step - 1, site)


def _with_fixed_timings(config: RunConfig) -> RunConfig:
    """Keeps ``auto`` from choosing by this process's timings. The timelines have what it chose in the real run."""
    if not isinstance(config.strategy, AutoConfig):
        return config
    given = {"link": 1e12, "latency": 0.0, "step_time": 1.0, "adapts": False}
    return config.model_copy(update={"strategy": config.strategy.model_copy(update=given)})
