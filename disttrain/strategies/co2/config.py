"""The settings of ``co2``. A config that sets the period or the outer step has the paper's defaults, unless it names others."""

import math
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from disttrain.compression import Compressor, Identity, RowColumn
from disttrain.core.following_defaults import FollowingDefaults
from disttrain.strategies.base import strategies
from disttrain.strategies.co2.long_rounds import ShortRounds
from disttrain.strategies.local_updates.diloco import SlowMoConfig
from disttrain.strategies.local_updates.engine import Landing
from disttrain.strategies.local_updates.outer_step import OuterStep

MOST_WARMUP_ROUNDS = 10
"""With the paper's defaults, workers wait for the exchange in at most so many rounds at the start."""
AS_IN_THE_PAPER: Mapping[str, Any] = {
    "keeps_progress": False,
    "fits_link": False,
    "long_rounds": "whole",
    "period": 12,
    "compressor": Identity(),
    "outer_lr": 1.0,
    "outer_momentum": 0.2,
    "penalty": "gap",
    "group_size": 1,
}
"""The defaults of a config whose workers do not keep their progress."""
SET_THE_ROUNDS = ("period", "outer_lr", "outer_momentum", "penalty", "clip")
"""The settings with which ``keeps_progress`` is false by default."""
OF_WHOLE_ROUNDS = ("compressor", "feedback", "warmup_rounds", *SET_THE_ROUNDS[1:])
"""The settings that rounds in fragments would ignore."""


@strategies.register
class CO2Config(SlowMoConfig, FollowingDefaults):
    """Local steps whose exchange runs in the background for a whole round (arXiv 2401.16265)."""

    name: Literal["co2"] = "co2"  # type: ignore[assignment]
    runs: ClassVar = ShortRounds
    state_depends_on: ClassVar = ("keeps_progress", "fits_link", "long_rounds")
    keeps_progress: bool = True
    """Whether a worker keeps the progress that it makes during an exchange. false: it begins each round at the common model, as
    in the paper. That is the default if you set period, outer_lr, outer_momentum, penalty or clip. It changes other defaults, to
    fits_link=false long_rounds=whole period=12 compressor.name=identity outer_momentum=0.2 penalty=gap group_size=1."""
    fits_link: bool = True
    """Lengthen the rounds until they hide the exchange, and shorten them again. The weights then depend on the clock."""
    long_rounds: Literal["fragments", "whole"] = "fragments"
    """How rounds of 5 steps or more are exchanged. fragments: the run goes on as thin_link can, with the signs of eight parts of
    the model in turn. An elastic run with fits_link begins so. whole: as short rounds are, which can end behind one
    worker. That is the default if you set the compressor, the feedback, warmup_rounds or the outer step."""
    period: int = Field(1, ge=1)
    """Local steps in a round; with fits_link, the fewest."""
    compressor: Compressor = RowColumn(bits=2)
    group_size: Annotated[int, Field(ge=1)] | None = None  # type: ignore[assignment]
    """Workers in a group. They average gradients in every step, and the groups exchange what a round has changed. 1:
    no groups. null: the workers of a host, if the run spans several."""
    outer_momentum: float = Field(0.0, ge=0, lt=1)
    """The outer momentum. Late exchanges bear less of it than others."""
    penalty: Literal["gap", "none"] = "none"
    """The number that divides what arrives late. gap: it grows with the distance that the model has moved meanwhile. none: 1."""
    clip: float | None = Field(None, gt=0)
    """A limit for every entry of the outer momentum, in the unit of parameters. null: no limit."""
    warmup_rounds: Annotated[int, Field(ge=0)] | None = None
    """Rounds at the start in which workers wait for the exchange. null: none if workers keep their progress; else 10, but at most
    half of the run."""

    @classmethod
    def defaults_for(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        sets_the_rounds = any(name in given for name in SET_THE_ROUNDS)
        if given.get("keeps_progress", not sets_the_rounds) is False:
            return AS_IN_THE_PAPER
        if given.get("reducer") == "all_reduce":  # compressed payloads cannot be summed
            return {"compressor": Identity(), "long_rounds": "whole"}
        if not given.keys().isdisjoint(OF_WHOLE_ROUNDS):
            return {"long_rounds": "whole"}
        return {}

    def check_settings(self) -> None:
        super().check_settings()
        if self.long_rounds == "fragments" and (self.reducer == "all_reduce" or not self.keeps_progress):
            raise ValueError("long_rounds=fragments does not work with keeps_progress=false or reducer=all_reduce: "
                             "set long_rounds=whole")  # fmt: skip

    @property
    def consequence(self) -> str:
        # This ends the notice that a run logs when one setting has changed the defaults of others.
        if self.keeps_progress or "keeps_progress" in self.model_fields_set:
            return ""
        return (
            "That is the paper's algorithm, whose workers begin each round at the common model, and learn less. To keep co2's "
            "other defaults, add strategy.keeps_progress=true"
        )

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
        """Returns the steps at the start in which workers wait for each exchange; by default 0 if ``total_steps`` is None."""
        if self.warmup_rounds is not None:
            return self.warmup_rounds * self.period
        if self.keeps_progress:
            return 0
        rounds = max(0, (total_steps or 0) - self.warmup_steps) // self.period
        return min(MOST_WARMUP_ROUNDS, rounds // 2) * self.period

    # CO2.rearrange() calls it when a run resumes.
    def as_begun_without_progress(self) -> "CO2Config | None":
        """Returns this config with keeps_progress=false and the paper's defaults; None if the user has set keeps_progress."""
        if "keeps_progress" in self.model_fields_set:
            return None
        return type(self)(**{key: getattr(self, key) for key in self.model_fields_set}, keeps_progress=False)

    @property
    def risk(self) -> str:
        """Says why the outer steps may diverge; empty if they should not.

        α is ``outer_lr``, β ``outer_momentum``, Λ the penalty, e the error, and e⁻ the error of the round before.
        On a quadratic, let each round contract the error by 1 − κ. If workers begin each round at the anchor, the outer step is
        e' = (1 + β) e − (β + ακ/Λ) e⁻, which is stable only if ακ/Λ < 1 − β. (Without delay it is stable up to ακ = 2 (1 + β).)
        κ is near 1 where rounds are long, so a momentum that works without delay diverges with it, unless there is a penalty.
        """
        alpha = self.outer_lr
        beta = self.outer_momentum
        # In the long run, if deltas change little: an outer step is then α / (Λ (1 − β)) times as long as a delta.
        penalty = (1 + math.sqrt(1 + 4 * alpha / (1 - beta))) / 2 if self.penalty == "gap" else 1.0
        if self.keeps_progress or alpha / penalty < 1 - beta:
            return ""
        return (
            "outer steps with deltas that are a round late converge only if ακ/Λ < 1 − β, and κ is near 1 where rounds are long: "
            f"here α/Λ = {alpha:g}/{penalty:.3g} = {alpha / penalty:.3g} and 1 − β = {1 - beta:.3g}; use a smaller "
            "outer_momentum or outer_lr" + (", or penalty=gap" if self.penalty == "none" else "")
        )

    def check_steps(self, steps: int) -> None:
        super().check_steps(steps)
        rounds = self.warmup_rounds or 0
        waited = self.warmup_steps + rounds * self.period
        if steps <= waited:
            raise ValueError(
                f"steps={steps} is all warm-up: strategy.warmup_rounds={rounds} of strategy.period={self.period} end at step "
                f"{waited}; use fewer, or strategy.name=slowmo, which always waits"
            )
