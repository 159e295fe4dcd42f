"""The driver of a worker in an elastic run. It has all that differs from the core's driver for fixed workers."""

from collections.abc import Mapping
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from disttrain.core.hashes import sha256_of
from disttrain.driver.attachment import Attachment
from disttrain.driver.stepping import MOST_NON_FINITE, SPOILED_WEIGHT
from disttrain.elastic_runs.driver.balancer import ElasticBalancer
from disttrain.elastic_runs.driver.lineage import Lineage
from disttrain.elastic_runs.driver.status import PiggybackedStatus
from disttrain.elastic_runs.driver.ticks import Ticks
from disttrain.elastic_runs.driver.weights import ElasticWeights
from disttrain.elastic_runs.worlds.elastic_world import hub_of
from disttrain.elastic_runs.worlds.gathering_world import sampled_places


class ElasticAttachment(Attachment):
    """Runs a strategy in an elastic world. Rounds may be late there, and a guard may put this worker back on the common model."""

    uses_ddp = False
    _weights_class = ElasticWeights
    ticks: Ticks | None = None
    """Decides when ``after_step`` runs. It is set if the strategy trains on while rounds are late."""
    lineage: Lineage | None = None
    """Records which common rounds this worker's state has. Only a worker's leader has it."""
    _stalls = 0  # how many of the consecutive non-finite steps had no tick

    @cached_property
    def balancer(self) -> ElasticBalancer:
        return ElasticBalancer(self.strategy, self.counts)

    @cached_property
    def status(self) -> PiggybackedStatus:
        return PiggybackedStatus(self.strategy, self.balancer, hub_of(self.world))

    def _watch_for_unseen_steps(self) -> None:
        """Watches nothing, because the other workers do not wait for this one."""

    def _advance_strategy(self) -> None:
        (self.ticks or self.strategy).after_step()

    # --- gradients through the hub -------------------------------------------------------------------------------------------

    @property
    def _sends_in_the_step(self) -> bool:
        return True

    def _exchange_and_count(self, has_gradients: bool, overflow: Tensor | float) -> bool:
        """Checks this worker's gradients first, and sends none if they are not finite."""
        is_finite = self._count_own_gradients(has_gradients, overflow)
        self._take_the_mean(has_gradients and is_finite)
        return is_finite

    def _reduce_gradients(self, has_gradients: bool) -> Tensor:
        self.status.rates = self._rates.scheduled(self.counts.updates) if has_gradients else None
        with self.live():  # each round compares some weights
            return super()._reduce_gradients(has_gradients)

    def _lend_common_rates(self) -> None:
        rates = self.status.common_rates()
        if rates is not None:
            self._rates.lend(rates)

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
        return self.strategy.context.validity.refusal is not None or self._has_spoiled_weights()

    def _has_spoiled_weights(self) -> bool:
        return not bool(torch.linalg.vector_norm(self.strategy.x, float("inf")) < SPOILED_WEIGHT)

    # --- the whole model, as the run knows it --------------------------------------------------------------------------------

    def frozen(self) -> Mapping[str, Tensor]:
        return {name: parameter for name, parameter in self.module.named_parameters() if not parameter.requires_grad}

    def sha256_of_the_vector(self) -> str:
        return sha256_of({"x": self.strategy.x})

    @property
    def anchor(self) -> Tensor | None:
        """This process's part of the model that all workers have in common; None if the strategy has no such model."""
        return self.strategy.x if self.averages_gradients_in_step else self.strategy.shared.get("anchor")

    def sample_of_the_anchor(self) -> Tensor | None:
        """Returns some entries of the anchor. The workers of an elastic run compare their checksums, to detect drift."""
        anchor = self.anchor
        return None if anchor is None else self._entries(anchor, sampled_places(self.whole_layout.d, self.balancer.tick))

    def _entries(self, vector: Tensor, places: slice) -> Tensor:
        return vector[0, places].clone()

    def outline(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns tensors with the shapes that some of the strategy's ``states`` have for the whole model."""
        return dict(states)

    def gather(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the strategy's ``states`` for the whole model. Only the result in the worker's leader is valid."""
        return dict(states)

    def overwrite(self, states: Mapping[str, Tensor], wholes: Mapping[str, Tensor]) -> None:
        """Copies the leader's ``wholes``, which are states for the whole model, into this process's ``states``."""
        for name, state in states.items():
            state.copy_(wholes[name])

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        if self.ticks is not None:
            self.ticks.await_rounds_on_time()
        super().settle()

    def own_state(self) -> dict[str, Any]:
        lineage = {} if self.lineage is None else self.lineage.state()
        return super().own_state() | lineage

    def restore_own(self, saved: dict[str, Any]) -> None:
        if self.lineage is not None:
            self.lineage.restore(saved)
        super().restore_own(saved)

    def _worker(self) -> list[int]:
        return [0, 1]  # any site's state may begin a run anew
