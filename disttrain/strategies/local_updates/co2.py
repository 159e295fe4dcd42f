"""CO2: SlowMo whose exchange starts when a round closes, and lands when the next one does (arXiv 2401.16265).

The anchor and the outer momentum only contain deltas that have landed, so they are a round behind, and equal on all workers.
"""

import math
from typing import Annotated, ClassVar, Literal

from pydantic import Field
from torch import Tensor

from disttrain.core.parameters import Layout
from disttrain.strategies.base import strategies
from disttrain.strategies.local_updates.diloco import SlowMoConfig
from disttrain.strategies.local_updates.engine import Landing, LocalUpdates
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.outer_step import OuterStep
from disttrain.worlds.world import World

MOST_WARMUP_ROUNDS = 10


class CO2(LocalUpdates):
    """Workers begin each round at the anchor. A mean delta that lands a round late is divided by the penalty Λ.

    In the first ``waited_steps`` steps, workers wait for each exchange. Early in training the parameters move far in every round,
    so a late delta costs most.

    On a quadratic, let each round contract the error by 1 − κ. An outer step with a delta that is a round old is then
    e' = (1 + β) e − (β + ακ/Λ) e⁻, which is stable only if ακ/Λ < 1 − β. (Without delay it is stable up to ακ = 2 (1 + β).) κ is
    near 1 where rounds are long, so a momentum that works without delay diverges with it, unless there is a penalty.

    The paper divides the stale delta by a staleness gap, whose formula we could not obtain. Ours is Λ = 1 + ‖the anchor's last
    outer step‖ / ‖stale delta‖, as in "Gap Aware Mitigation of Gradient Staleness" (arXiv 1909.10802).
    """

    config: "CO2Config"
    is_separable = True
    waited_steps = 0

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self.waited_steps = self.config.waited_steps(self.context.total_steps)
        self._moved = self.anchor.new_zeros(1, 1)  # the length of the last outer step
        self._penalty = self.anchor.new_ones(1, 1)
        self._clipped = self.anchor.new_zeros(())  # the share of the last outer step's entries that were at the limit

    def close(self, fragment: Fragment) -> None:
        delta = self.delta(fragment)
        self._apply_stale(fragment, self.take(fragment))  # first, so that the old mean is gone when the new one is computed
        self.post(fragment, delta)
        if self.steps <= self.waited_steps:
            self.land(fragment)
        self.x.copy_(self.anchor)

    def drain(self, fragment: Fragment, steps: int) -> None:
        """Applies the previous round, then the open one, each with its own outer step."""
        delta = self.delta(fragment)
        self._apply_stale(fragment, self.take(fragment))
        if steps:
            self.post(fragment, delta)
            if self.steps < self.waited_steps:
                self.land(fragment)
            else:
                self._apply_stale(fragment, self.take(fragment))

    def _apply_stale(self, fragment: Fragment, mean: Tensor | None) -> None:
        if mean is None:
            self._moved.zero_()  # the anchor waits for its first delta
            return
        if self.config.penalty == "gap":
            length = self.part.length(fragment, mean)
            self._penalty.copy_(1 + (self._moved / length).where(length > 0, 0.0))
            mean.div_(self._penalty)
        self.apply(fragment, mean)

    def apply(self, fragment: Fragment, mean: Tensor) -> Tensor:
        direction = super().apply(fragment, mean)
        self._moved.copy_(self.outer.lr * self.part.length(fragment, direction))
        if self.outer.clip is not None:
            self._clipped = (direction.abs() >= self.outer.clip).sum() / direction.numel()
        return direction

    @property
    def description(self) -> str:
        waited = f"; waited for in the first {self.waited_steps} steps" if self.waited_steps else ""
        return super().description + waited

    @property
    def warning(self) -> str:
        alpha, beta = self.outer.lr, self.outer.momentum
        # In the long run, if deltas change little: an outer step is then α / (Λ (1 − β)) times as long as a delta.
        penalty = (1 + math.sqrt(1 + 4 * alpha / (1 - beta))) / 2 if self.config.penalty == "gap" else 1.0
        if alpha / penalty < 1 - beta:
            return ""
        return (
            "outer steps with deltas that are a round late converge only if ακ/Λ < 1 − β, and κ is near 1 where rounds are long: "
            f"here α/Λ = {alpha:g}/{penalty:.3g} = {alpha / penalty:.3g} and 1 − β = {1 - beta:.3g}; take a smaller "
            "outer_momentum or outer_lr" + (", or penalty=gap" if self.config.penalty == "none" else "")
        )

    @property
    def metrics(self) -> dict[str, float]:
        own = {"penalty": self._penalty, "outer_step_norm": self._moved, "fraction_clipped": self._clipped}
        return super().metrics | {name: float(value) for name, value in own.items()}

    @property
    def shared(self) -> dict[str, Tensor]:
        return super().shared | {"moved": self._moved, "penalty": self._penalty}


@strategies.register
class CO2Config(SlowMoConfig):
    """SlowMo whose exchange runs in the background for a whole round. A penalty weakens what arrives late (arXiv 2401.16265)."""

    name: Literal["co2"] = "co2"  # type: ignore[assignment]
    runs: ClassVar = CO2
    outer_momentum: float = Field(0.2, ge=0, lt=1)
    """The outer momentum. Late exchanges bear less of it than others."""
    penalty: Literal["gap", "none"] = "gap"
    """The number that divides what arrives late. gap: it grows with the distance that the model has moved meanwhile. none: 1."""
    clip: float | None = Field(None, gt=0)
    """A limit for every entry of the outer momentum, in the unit of parameters. null: no limit."""
    warmup_rounds: Annotated[int, Field(ge=0)] | None = None
    """Rounds at the start in which workers wait for the exchange. null: 10, but at most half of the run."""

    @property
    def outer(self) -> OuterStep:
        return OuterStep(self.outer_lr, self.outer_momentum, clip=self.clip)

    @property
    def landing(self) -> Landing:
        return Landing(self.delay)

    @property
    def delay(self) -> int:
        return self.period

    def waited_steps(self, total_steps: int | None) -> int:
        """Returns the local steps in the first rounds; none by default if the length of the run is unknown."""
        if self.warmup_rounds is not None:
            return self.warmup_rounds * self.period
        rounds = max(0, (total_steps or 0) - self.warmup_steps) // self.period
        return min(MOST_WARMUP_ROUNDS, rounds // 2) * self.period

    def check_steps(self, steps: int) -> None:
        super().check_steps(steps)
        rounds = self.warmup_rounds or 0
        if steps <= (waited := self.warmup_steps + rounds * self.period):
            raise ValueError(
                f"steps={steps} is all warm-up: strategy.warmup_rounds={rounds} of strategy.period={self.period} end at step "
                f"{waited}; take fewer, or strategy.name=slowmo, which always waits"
            )
