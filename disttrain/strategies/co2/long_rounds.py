"""``co2`` has two kinds of rounds. Short ones exchange the whole model. Long ones are ``thin_link``'s, in fragments.

A mean that is many steps late hardly helps: workers have corrected their own noise meanwhile, and it is taken from them a second
time. In fragments, the same link brings each mean in an eighth of that time.

A run changes once, when its rounds would reach ``LONG_ROUND`` steps. It waits for the exchange in flight, so that all workers
have one model, and begins anew. The driver and the simulator hold the strategy, so that object changes its class, as torch's lazy
modules do. It never holds the state of both kinds.

An elastic run that fits its link begins with long rounds, because a newcomer could not tell the kind of a snapshot.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from disttrain.core.parameters import Layout
from disttrain.strategies.co2.algorithm import CO2
from disttrain.strategies.local_updates.period_fitting import WithFittedPeriod
from disttrain.strategies.roles import Cadence
from disttrain.strategies.thin_link.config import ThinLinkConfig
from disttrain.strategies.thin_link.defaults import FRAGMENTS, MOST_REACH, delay_for_skips
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.world import World

LONG_ROUND = 5
"""From this period on, a mean that is a whole round late can leave two workers behind one."""
IN_FRAGMENTS = "in_fragments"
"""The key of the arrangement that says the kind of the rounds."""
KEPT = {"buffers", "guard", "warmup_steps", "find_unused_parameters", "reducer", "name", "group_size", "inner"}
"""The settings of ``co2`` that hold for both kinds."""


def _become(strategy: Any, kind: type[WithFittedPeriod], config: Any) -> None:
    strategy.__class__ = kind
    strategy.begin_anew(config)


class ShortRounds(CO2):
    """``co2`` until its rounds are long."""

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        if self._has_begun or not self._needs_fragments(world):
            super().begin(x, layout, world, seed)
            return
        self.__class__ = LongRounds  # type: ignore[assignment]
        type(self).__init__(self, self.config)
        self.begin(x, layout, world, seed)

    def _needs_fragments(self, world: World) -> bool:
        is_long = self.period >= LONG_ROUND or (world.elastic and self.fits_link)
        return is_long and self.config.long_rounds == "fragments"

    def after_step(self) -> None:
        super().after_step()
        if self.steps > 0 and self._needs_fragments(self.world):
            self._go_on_in_fragments()

    def _go_on_in_fragments(self) -> None:
        with self.part.live():
            self.x.copy_(self.finish())
        steps, whole_period = int(self._steps), self.period
        _become(self, LongRounds, self.config)
        self._steps.fill_(steps)
        fragments = len(self.fragments)
        delay = -(-whole_period // (2 * fragments))  # rounded up; signs have half the bits
        period = max(self.period, delay * fragments) if self.fits_link else self.period
        self.timetable.change(self.steps, period, -(-period // fragments), anew=True)
        if logs_for_host(self.world):
            self.context.notify(f"step {steps}: co2 goes on with {self.description}")

    def rearrange(self, saved: Mapping[str, int]) -> None:
        if saved.get(IN_FRAGMENTS):
            _become(self, LongRounds, self.config)
            self.rearrange(saved)
        else:
            super().rearrange(saved)


class LongRounds(WithFittedPeriod, ThinLink):
    """``thin_link`` in fragments, whose period fits the link as that of ``co2`` does. Its ``config`` is ``thin_link``'s."""

    may_retime = True
    _delay_for_skips = 0

    def __init__(self, config: Any) -> None:
        self._of_co2 = config
        period = max(FRAGMENTS, config.period) if config.fits_link else config.period
        rounds = ThinLinkConfig(period=period, fragments=min(FRAGMENTS, period))
        super().__init__(rounds.model_copy(update={key: getattr(config, key) for key in KEPT}))

    @property
    def fits_link(self) -> bool:
        return bool(self._of_co2.fits_link)

    def after_step(self) -> None:
        super().after_step()
        if self.steps > 0 and self.steps % self.delay == 0:  # the fitter's report gets as long as an exchange
            self.fit_period()
            delay = min(self.period, self.gap + self._delay_for_skips)
            if delay != self.delay:
                self.retime(self.period, delay)

    @property
    def cadence(self) -> Cadence:
        """Tells the balancer that a slow worker's step may span ``MOST_REACH`` steps, because the delay then grows."""
        cadence = super().cadence
        return cadence._replace(reach=max(cadence.reach, MOST_REACH))

    def allow_for_skips(self, spans: Sequence[int]) -> None:
        self._delay_for_skips = delay_for_skips(spans, self.cadence.reach)

    @property
    def arrangement(self) -> dict[str, int]:
        return super().arrangement | {IN_FRAGMENTS: 1}

    def rearrange(self, saved: Mapping[str, int]) -> None:
        if saved.get(IN_FRAGMENTS):
            self._regroup(saved)
        else:
            _become(self, ShortRounds, self._of_co2)
            self.rearrange(saved)
