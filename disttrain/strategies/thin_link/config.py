"""The settings of ``thin_link``. Those that a user leaves open are chosen in `defaults.py`."""

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from disttrain.compression import Compressor, Feedback, LowBit, ScaledSign
from disttrain.core.following_defaults import FollowingDefaults
from disttrain.strategies.base import strategies
from disttrain.strategies.local_updates.engine import Landing, LocalUpdatesConfig
from disttrain.strategies.local_updates.outer_step import OuterStep
from disttrain.strategies.optimizer_kind import KindName
from disttrain.strategies.thin_link import defaults
from disttrain.strategies.thin_link.strategy import ThinLink


@strategies.register
class ThinLinkConfig(LocalUpdatesConfig, FollowingDefaults):
    """Local SGD that sends one bit for each parameter after a round, while workers go on training (arXiv 2508.15706,
    2605.20866)."""

    name: Literal["thin_link"] = "thin_link"
    runs: ClassVar = ThinLink
    state_depends_on: ClassVar = ("waits", "refines_steps", "optimizer_kind")
    period: int = Field(8, ge=1)
    """Local steps in a round. More of them send fewer bytes, and cost more in loss."""
    fragments: int = Field(1, ge=1)
    """The number of parts of the model, of about equal size, that are exchanged in turn. Several parts keep the link busy all the
    time, and each arrives soon. Use 8 if an exchange needs more than a few steps."""
    compressor: Compressor = ScaledSign()
    feedback: Feedback = defaults.FEEDBACK
    """The error feedback, which sends later what compression leaves out of a delta. By default, that error decays by a factor of
    0.95 in each round, or 0.5 with fragments and the default compressor. With weights in 16 bits, it does not decay."""
    delay: int = Field(2, ge=0)
    """The local steps between sending a delta and applying the mean, at most period. Workers wait if the exchange takes longer. A
    shorter delay gives a slightly better loss, and momentum_pull gains nothing if the delay equals the period. With fragments,
    the default is period ÷ fragments, rounded up."""
    waits: bool = True
    """Whether workers wait for an exchange that takes longer than the delay. false is for elastic runs: workers train on, and
    apply the mean when it arrives. The weights then depend on the clock."""
    refines_steps: bool = False
    """Let each worker improve its own steps, without sending more. With optimizers like AdamW, it sums every 4 steps of a matrix,
    and makes the sum's singular values equal. That needs 4 bytes per parameter, and is skipped for weights in 16 bits. With
    COSMOS, this setting turns on momentum_pull. The strategy auto sets it in runs of 256 steps or more."""
    momentum_pull: Annotated[float, Field(ge=0, le=1)] | None = None
    """For Muon and COSMOS: how far each worker moves its momentum towards the workers' mean after an exchange, from 0 (not at
    all) to 1. It is estimated from the deltas, so nothing more is sent. null: 0.8 with disttrain's Muon, 0.8 with COSMOS if
    refines_steps is set, and otherwise 0."""
    outer_lr: Annotated[float, Field(gt=0)] | None = None
    """The outer learning rate, by which the mean delta is multiplied. null has three cases. If you set outer_momentum or
    isotropic, it is 1. Otherwise, a run with fragments chooses all three settings for its optimizer and its number of rounds. A
    run without fragments uses 1, unless it has Muon with a momentum_pull above 0: then the rate grows from 1.27 for two workers
    to 2 for eight."""
    outer_momentum: float = Field(0.0, ge=0, lt=1)
    """Nesterov momentum for the mean deltas. It needs 4 bytes per parameter."""
    isotropic: bool = False
    """Make the singular values of each matrix's mean delta equal (IsoLoCo, arXiv 2607.03011). See configs/isoloco.yaml."""
    optimizer_kind: KindName | None = None
    """The kind of your optimizer, on which the default outer step depends. sgd: its steps grow with the gradient. adam: they are
    normalised entry by entry. muon: they are normalised matrix by matrix. null: the run finds out by stepping a small copy of the
    optimizer."""
    offload: bool | None = None
    """Keep the common model and the strategy's other state in the host's memory, and compress there. It saves 14 to 26 bytes of
    GPU memory for each parameter. null: offload only if the GPU would be short of memory. Each host may have its own value."""

    @classmethod
    def defaults_for(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        """Returns the defaults that differ with several fragments. The ``given`` settings are not validated yet."""
        period = given.get("period", cls.model_fields["period"].default)
        fragments = given.get("fragments")
        if not isinstance(period, int) or not isinstance(fragments, int) or period < 1 or fragments < 2:
            return {}
        settings: dict[str, Any] = {"delay": -(-period // fragments)}  # rounded up
        if "compressor" not in given:
            settings["feedback"] = defaults.FEEDBACK_IN_FRAGMENTS
        return settings

    @property
    def sets_outer_step(self) -> bool:
        return bool(self.outer_lr or self.outer_momentum or self.isotropic)

    @property
    def leaves_outer_step_open(self) -> bool:
        """Whether the run chooses all of the outer step, as it does for fragments."""
        return self.fragments > 1 and not self.sets_outer_step

    @property
    def has_usual_feedback(self) -> bool:
        # Whether it is one of the defaults, which ThinLink.begin() replaces if the weights have 16 bits.
        return self.feedback == defaults.FEEDBACK or (self.fragments > 1 and self.feedback == defaults.FEEDBACK_IN_FRAGMENTS)

    @property
    def outer(self) -> OuterStep:
        return OuterStep(self.outer_lr or 1.0, self.outer_momentum, nesterov=True, isotropic=self.isotropic)

    @property
    def landing(self) -> Landing:
        return Landing(self.delay, self.fragments)

    @property
    def mean_compressor(self) -> Compressor:
        """Compresses the mean under ``two_phase``. It gets two bits in place of signs, as its error does not average out."""
        if isinstance(self.compressor, ScaledSign):
            return LowBit(bits=2, block=self.compressor.block)
        return self.compressor

    def check_settings(self) -> None:
        super().check_settings()
        if self.delay > self.period:
            raise ValueError(f"delay={self.delay} must be at most period={self.period}: one exchange is on its way at a time")
        if not (self.waits or self.delay):
            raise ValueError("waits=false lets means land late, and delay=0 at once: set delay=1, or remove waits")
