"""Estimates the speed of the steps and of the link, on which ``auto`` bases its choice. Times are in microseconds.

There are three sources: the workers' reports of their times during training, the last probe of the link with test messages, and
the user's settings. `measuring.py` has the first two.

``link`` is the speed on which choices rest. It is the last probe's, unless ``assumed_link`` stands in for probing: the user's
setting, or ``UNPROBED`` in an elastic run. ``optimistic_link`` only decides whether another probe could change anything.
"""

import statistics

import torch
from torch import Tensor

from disttrain.strategies.auto.decision import AMPLE, LinkLoad, way_to_begin, way_to_go_on
from disttrain.strategies.auto.experience import Experience
from disttrain.strategies.auto.gradients import Gradients
from disttrain.strategies.auto.measuring import SECOND, LinkSpeed, Measures
from disttrain.strategies.auto.step_time import StepTime
from disttrain.worlds.world import CPU

REMEMBERED = 3
"""The number of summaries that are kept."""
TIMES = ("step", "fastest_step", "exchange", "latency")
"""Measures that a report may lack, as after a resume."""
UNPROBED = LinkSpeed(2**62, 0)
"""The link of an elastic run, which is never probed. Only the measured times of its exchanges set a limit."""
OPTIMISM = 4
"""A link may be so many times as fast as it has seemed, because short messages and compression hide its speed."""


class SpeedEstimates:
    """Keeps the last three summaries of the workers' reports. They are equal on all workers, and saved in checkpoints.

    A ``step`` that the user has set replaces the measured one. A ``link`` that the user has set may still turn out slower, unless
    the step is set too. Set ``load`` and ``ways``, and begin the ``experience``, before reading any estimate.
    Only the training loop's thread uses this class.
    """

    load: LinkLoad
    ways: list[Gradients]
    """The ways that the run may take."""
    way = Gradients.EXACT
    """The way in which gradients are averaged, if they are."""

    def __init__(self, link: LinkSpeed | None, step: int | None) -> None:
        self._given_link = link
        self._given_step = step
        self.experience = Experience()
        self._reports = torch.tensor([[Measures()] * REMEMBERED], device=CPU)
        self._probed = torch.tensor([LinkSpeed(0, 0)], device=CPU)  # zeros until the first probe

    @property
    def state(self) -> dict[str, Tensor]:
        return {"measures": self._reports, "link": self._probed}

    # --- learning ----------------------------------------------------------------------------------------------------

    def add_report(self, latest: Measures) -> None:
        """Replaces the oldest summary. Times that ``latest`` lacks are carried over from the previous one."""
        last = Measures(*self._reports[0, -1].tolist())
        unknown = {name: getattr(last, name) for name in TIMES if not getattr(latest, name)}
        self._reports.copy_(self._reports.roll(-1, dims=1))
        self._reports[0, -1] = torch.tensor(latest._replace(**unknown), device=CPU)

    def assume(self, **known: int) -> None:
        """Overwrites some measures in all kept summaries, so that their median changes at once, as after a new choice."""
        for name, value in known.items():
            self._reports[0, :, Measures._fields.index(name)] = value

    def note_probe(self, link: LinkSpeed) -> None:
        self._probed.copy_(torch.tensor([link], device=CPU))

    # --- asking ------------------------------------------------------------------------------------------------------

    @property
    def measures(self) -> Measures:
        """The medians of the last reports, so that one slow round changes nothing."""
        return self._with_given(Measures(*map(statistics.median_low, self._reports[0].T.tolist())))

    @property
    def worst(self) -> Measures:
        """The measures that need the longest rounds: the shortest step and the longest exchange of the last summaries."""
        lowest, highest = (Measures(*row.tolist()) for row in self._reports[0].aminmax(dim=0))
        return self._with_given(highest._replace(step=lowest.step, latency=self.measures.latency))

    @property
    def has_steady_workers(self) -> bool:
        return len(self._reports[0, :, Measures._fields.index("workers")].unique()) == 1

    @property
    def is_link_known(self) -> bool:
        """False until an elastic run has timed its first exchanges."""
        return self.link is not UNPROBED or self.measures.exchange > 0

    @property
    def link(self) -> LinkSpeed:
        return self.assumed_link or LinkSpeed(*self._probed[0].tolist())

    @property
    def assumed_link(self) -> LinkSpeed | None:
        """The speed that stands in for a probe; None if the link has to be probed."""
        if self._given_link is None and self.load.elastic:
            return UNPROBED
        return self._given_link

    @property
    def optimistic_link(self) -> LinkSpeed:
        """The best speed that another probe might find, judged by the last probe and by the exchanges since."""
        if self._given_link is not None:
            return self._given_link
        measures = self.measures
        probed = self.link
        observed_rate = self.load.fragment_bytes * SECOND // max(1, self._longest_exchange - measures.latency)
        return LinkSpeed(OPTIMISM * max(observed_rate, probed.bytes_per_second), min(probed.latency, measures.latency))

    @property
    def seems_faster(self) -> bool:
        """Whether all of the last exchanges were much quicker than the probe explains. Only another probe can confirm that."""
        return self.assumed_link is None and 100 * self.load.exchange_time(self.link) > AMPLE * self._longest_exchange

    @property
    def _longest_exchange(self) -> int:
        return int(self._reports[0, :, Measures._fields.index("exchange")].max())

    def _with_given(self, found: Measures) -> Measures:
        """Corrects measures by the user's settings, or else by the probe."""
        step = self._given_step
        link = self._given_link
        if step is not None:
            found = found._replace(step=step, fastest_step=step, speed=1000 * found.workers)
        if link is None:  # an idle link passes a short burst faster than it could go on, so the probe sets a minimum
            probed = self.load.exchange_time(self.link) if self.link.bytes_per_second else 0
            return found._replace(exchange=max(found.exchange, probed))
        times = {"exchange": self.load.exchange_time(link), "latency": link.latency}
        if not step:  # the link may turn out slower than the user has said
            times = {name: max(time, getattr(found, name)) for name, time in times.items()}
        return found._replace(**times)

    # --- the ways of averaging gradients -----------------------------------------------------------------------------

    @property
    def is_repeatable(self) -> bool:
        """Whether the settings decide alone. Then neither a clock nor the device counts, so a simulation chooses the same."""
        return self._given_link is not None and self._given_step is not None

    @property
    def computing(self) -> int:
        """The time of a step without any compressing."""
        return self._given_step or max(1, self.measures.step - self.experience.review.hidden)

    @property
    def computing_share(self) -> float:
        """The share of the present way's step in which workers neither compress nor wait."""
        if self.is_repeatable:
            time = self.times(self.link, steps=0)[self.way]
            return time.computing / time.total
        return self.computing / (self.measures.step + self.measures.waiting)

    def times(self, link: LinkSpeed, steps: int) -> dict[Gradients, StepTime]:
        """Returns the times of the present way and of all allowed ones, after so many ``steps`` of the run."""
        ways = sorted({self.way, *self.ways})
        return self.experience.times(ways, self.load.link_of_a_host(link), self.computing / SECOND, steps)

    def way_to_begin(self, link: LinkSpeed, steps: int) -> Gradients | None:
        return way_to_begin(self.experience.model, self.load.link_of_a_host(link), self.times(link, steps))

    def way_to_go_on(self, link: LinkSpeed, steps: int, measured: StepTime | None) -> Gradients | None:
        """If the present way was ``measured`` to wait less than the link's speed suggests, the measurement counts."""
        times = self.times(link, steps)
        if measured is not None and self._given_link is None and measured.waiting < times[self.way].waiting:
            times[self.way] = measured
        return way_to_go_on(self.experience.model, times, self.way)

    def expect(self, way: Gradients | None, steps: int) -> None:
        """Assumes the times of a way that begins now, or with None those of rounds, until reports replace them."""
        measures = self.measures
        step = self.computing
        waiting = 0
        if way is not None:
            time = self.times(self.link, steps)[way]
            waiting = round((time.compressing + time.waiting) * SECOND)
            self.assume(waiting=waiting)
        if step != measures.step:
            self.assume(step=step, fastest_step=measures.fastest_step * step // measures.step)
        self.experience.expect(step, waiting)
