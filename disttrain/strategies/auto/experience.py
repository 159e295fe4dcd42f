"""Remembers what the ways of averaging gradients have cost in this run, and corrects the model of `step_time.py` by that.

Compressing shows in two ways. A worker may wait for it, which its ``Traffic`` tells from waiting for the link. And it may
lengthen the computing itself, as a GPU's launches do. That *hidden* part is the step's growth when the way begins.

Stored times are in microseconds, and equal on all workers.
"""

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.strategies.auto.decision import AMPLE, MOST_WAITING_PERCENT
from disttrain.strategies.auto.gradients import Gradients
from disttrain.strategies.auto.measuring import SECOND, Measures
from disttrain.strategies.auto.step_time import StepModel, StepTime
from disttrain.strategies.auto.timeline import Link
from disttrain.worlds.world import CPU

STATES = ("way_costs", "review")
"""The names of the states. A run that lacks them measures anew."""
LEAST_MEMORY = 256
"""A cost is kept until the run is twice as old, and for so many steps more. So a passing disturbance bars no way for good."""


class WayCost(NamedTuple):
    valid_until: int = 0  # a step
    compressing: int = 0
    least_waiting: int = 0
    """The waiting for the link, if it was far longer than the link's speed explains."""


class Review(NamedTuple):
    """The times at the last review, or those that were expected when the present way began."""

    step: int = 0
    waiting: int = 0  # as in a report: for the link, and for compressing
    hidden: int = 0
    is_measured: int = 0
    has_cpus: int = 0
    """1 if any worker compresses on a CPU."""


class Experience:
    """The times of all ways: measured where the run has tried them, and otherwise modelled. Call :meth:`begin` first."""

    def __init__(self) -> None:
        self._costs = torch.tensor([[WayCost()] * len(Gradients)], device=CPU)
        self._review = torch.tensor([Review()], device=CPU)

    def begin(self, model: StepModel) -> None:
        self._model = model

    @property
    def state(self) -> dict[str, Tensor]:
        return dict(zip(STATES, (self._costs, self._review), strict=True))

    @property
    def review(self) -> Review:
        return Review(*self._review[0].tolist())

    @property
    def model(self) -> StepModel:
        return self._model._replace(senders=self._model.senders._replace(has_gpus=not self.review.has_cpus))

    # --- learning ----------------------------------------------------------------------------------------------------

    def _update_review(self, **changes: int) -> None:
        self._review.copy_(torch.tensor([self.review._replace(**changes)], device=CPU))

    def note_devices(self, has_cpus: bool) -> None:
        self._update_review(has_cpus=int(has_cpus))

    def expect(self, step: int, waiting: int) -> None:
        """Notes that another way begins, or rounds. The ``step`` has no compressing in it."""
        self._update_review(step=step, waiting=waiting, hidden=0, is_measured=0)

    def measure(self, way: Gradients, measures: Measures, compressing_percent: int) -> StepTime:
        """Divides the present way's step into its parts. So many percent of the reported waiting were for compressing."""
        last = self.review
        hidden = last.hidden
        if not last.is_measured and last.step and way != Gradients.EXACT:
            hidden = max(0, measures.step - last.step)
        elif measures.step < last.step:
            hidden = hidden * measures.step // last.step
        self._update_review(step=measures.step, waiting=measures.waiting, hidden=hidden, is_measured=1)
        exposed = measures.waiting * compressing_percent // 100
        return StepTime((measures.step - hidden) / SECOND, (hidden + exposed) / SECOND, (measures.waiting - exposed) / SECOND)

    def remember(self, way: Gradients, measured: StepTime, link: Link, steps: int) -> None:
        """Keeps a way's costs. Some unexplained waiting is left out: it comes from uneven steps, whatever the bits."""
        is_unexplained = self.excess_percent(way, measured, link) > 2 * MOST_WAITING_PERCENT
        least_waiting = round(measured.waiting * SECOND) if is_unexplained else 0
        cost = WayCost(2 * steps + LEAST_MEMORY, round(measured.compressing * SECOND), least_waiting)
        self._costs[0, way] = torch.tensor(cost, device=CPU)

    def forget(self) -> None:
        self._costs.zero_()
        self._review.zero_()

    # --- asking ------------------------------------------------------------------------------------------------------

    def excess_percent(self, way: Gradients, measured: StepTime, link: Link) -> float:
        """Returns the waiting that the link's speed does not explain, in percent of the time without waiting."""
        modelled = self.model.time(way, link, measured.computing, measured.compressing)
        return 100 * (measured.waiting - modelled.waiting) / measured.busy

    def is_surprised_by(self, measures: Measures) -> bool:
        """Returns whether the steps or the waiting have clearly changed since the last review."""
        last = self.review
        has_other_steps = 100 * max(measures.step, last.step) > AMPLE * min(measures.step, last.step)
        return has_other_steps or 100 * abs(measures.waiting - last.waiting) > MOST_WAITING_PERCENT * (last.step + last.waiting)

    def times(self, ways: Iterable[Gradients], link: Link, computing: float, steps: int) -> dict[Gradients, StepTime]:
        """Returns the time of each way, after so many ``steps`` of the run. More bits never wait less than fewer have."""
        costs = (WayCost(*row) for row in self._costs[0].tolist())
        known = {way: cost for way, cost in zip(Gradients, costs, strict=True) if steps < cost.valid_until}
        times = {}
        for way in ways:
            time = self.model.time(way, link, computing, self._compressing(way, computing, known))
            least_waiting = max((cost.least_waiting for other, cost in known.items() if other >= way), default=0)
            times[way] = time._replace(waiting=max(time.waiting, least_waiting / SECOND))
        return times

    def _compressing(self, way: Gradients, computing: float, known: dict[Gradients, WayCost]) -> float:
        """The ways with few bits share a coder, so the model's error for one of them corrects it for the others."""
        if way in known:
            return known[way].compressing / SECOND
        modelled = self.model.compressing(way, computing)
        tried = min((other for other in known if other >= Gradients.FOUR_BITS), default=None)
        if way < Gradients.FOUR_BITS or tried is None:
            return modelled
        return modelled * known[tried].compressing / SECOND / self.model.compressing(tried, computing)
