"""The driver of a worker in an elastic run. It has all that differs from the core's driver for fixed workers."""

import math
from functools import cached_property
from typing import Any

from torch import Tensor, nn

from disttrain.driver.attachment import Attachment
from disttrain.driver.divergence import MOST_NON_FINITE
from disttrain.driver.sharded.part import ShardedPart
from disttrain.elastic_runs.driver.balancer import ElasticBalancer
from disttrain.elastic_runs.driver.buffers import SiteBuffers, merged_buffers
from disttrain.elastic_runs.driver.lineage import Lineage
from disttrain.elastic_runs.driver.sharded import ElasticSiteWeights
from disttrain.elastic_runs.driver.status import PiggybackedStatus
from disttrain.elastic_runs.driver.ticks import Ticks
from disttrain.elastic_runs.driver.weights import ElasticWeights
from disttrain.elastic_runs.worlds.elastic_world import hub_of
from disttrain.elastic_runs.worlds.gathering_world import sampled_indices
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.strategies.base import Strategy
from disttrain.worlds.sharded_world import ShardedWorld


class ElasticAttachment(Attachment):
    """Runs a strategy in an elastic world. Rounds may be late there, and a guard may put this worker back on the common model."""

    weights: ElasticWeights | ElasticSiteWeights
    weights_in_a_vector = ElasticWeights
    ticks: Ticks | None = None
    """Decides when ``after_step`` runs. It is set if the strategy trains on while rounds are late."""
    lineage: Lineage | None = None
    """Records which common rounds this worker's state has. Only a worker's leader has it."""
    site_buffers: SiteBuffers | None = None
    _stalls = 0  # how many of the consecutive non-finite steps had no tick
    _common_rates: tuple[float, ...] | None = None
    _common_bound: float | None = None

    @cached_property
    def balancer(self) -> ElasticBalancer:
        return ElasticBalancer(self.strategy, self.counts)

    @cached_property
    def status(self) -> PiggybackedStatus:
        return PiggybackedStatus(self.strategy, self.balancer, hub_of(self.world))

    def _begin_buffer_rounds(self) -> None:
        """Begins the merges of `buffers.py` instead, in which no worker waits for the others."""
        if not self.world.is_private and merged_buffers(self.module):
            self.site_buffers = SiteBuffers(self.strategy, self.module)

    def _advance_strategy(self) -> None:
        if self.ticks is None:
            self.make_a_tick()
        else:
            self.ticks.after_step()

    def make_a_tick(self) -> None:
        if self.site_buffers is None:
            self.strategy.after_step()
        else:
            self.site_buffers.make_a_tick(self.balancer.tick, self.strategy.after_step)

    # --- gradients through the hub -------------------------------------------------------------------------------------------

    def _exchange_and_count(self, has_gradients: bool, overflow: Tensor | float) -> bool:
        """Checks this worker's gradients first, and sends none if they are not finite."""
        is_finite = self._count_own_gradients(has_gradients, overflow)
        self._exchange_and_clip(has_gradients and is_finite)
        return is_finite

    def _reduce_gradients(self, has_gradients: bool) -> Tensor:
        self.status.rates = self._rates.scheduled(self.counts.updates) if has_gradients else None
        self.status.clip_norm = self.route.loops_bound if has_gradients and self.route.loops_bound < math.inf else None
        with self.weights.live():  # each round compares some weights
            norm = super()._reduce_gradients(has_gradients)
        self._common_rates, self._common_bound = self.status.common_settings()
        return norm

    @property
    def _loops_bound(self) -> float:
        return self._common_bound or math.inf

    def _lend_common_rates(self) -> None:
        if self._common_rates is not None:
            self._rates.lend(self._common_rates)
            self._lent_rates.callback(self._rates.give_back)

    # --- gradients that are not finite ---------------------------------------------------------------------------------------

    @property
    def _checks_own_gradients(self) -> bool:
        return True

    @property
    def _steps_to_roll_back(self) -> int:
        return 2 * self.strategy.period

    def _check_for_divergence(self) -> None:
        if not self.counts.consecutive_skips:
            self._stalls = 0
        elif self.ticks is not None and self.ticks.is_stalled:
            self._stalls += 1
        super()._check_for_divergence()

    def awaits_recovery(self) -> bool:
        """A guard steps in if the weights are at fault, but only when a round is applied, and rounds may be long."""
        if self.counts.consecutive_skips >= MOST_NON_FINITE + 2 * self.strategy.period + self._stalls:
            return False
        return self.strategy.context.validity.refusal is not None or self.weights.are_spoiled()

    # --- the whole model, as the run knows it --------------------------------------------------------------------------------

    @property
    def anchor(self) -> Tensor | None:
        """This process's part of the model that all workers have in common; None if the strategy has no such model."""
        return self.strategy.x if self.averages_gradients_in_step else self.strategy.shared.get("anchor")

    def sample_of_the_anchor(self) -> Tensor | None:
        """Returns some entries of the anchor. The workers of an elastic run compare their checksums, to detect drift."""
        anchor = self.anchor
        if anchor is None:
            return None
        return self.weights.entries(anchor, sampled_indices(self.whole_layout.d, self.balancer.tick))

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def _flush_the_strategy(self) -> None:
        if self.ticks is not None:
            self.ticks.await_rounds_on_time()
        super()._flush_the_strategy()

    def own_state(self) -> dict[str, Any]:
        lineage = {} if self.lineage is None else self.lineage.state()
        return super().own_state() | lineage

    def restore_own(self, saved: dict[str, Any]) -> None:
        if self.lineage is not None:
            self.lineage.restore(saved)
        super().restore_own(saved)


def attach_to_shards(
    module: nn.Module, strategy: Strategy, part: ShardedPart | OwnShards, world: ShardedWorld, seed: int
) -> ElasticAttachment:
    """Begins ``strategy`` in one process of a sharded site. All of its processes must call it."""
    weights = ElasticSiteWeights(module, strategy, part, world, seed)
    return ElasticAttachment(weights, weights.new_route())
