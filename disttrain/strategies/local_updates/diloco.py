"""Local SGD, SlowMo, DiLoCo and Streaming DiLoCo.

Workers train alone for a round, and average their deltas. An outer step applies the mean to the anchor. These methods then reset
the workers to the anchor, or move them towards it. `engine.py` has the loop that calls them, and `outer_step.py` the formulas.
"""

from typing import Any, ClassVar, Literal

from pydantic import Field
from torch import Tensor

from disttrain.strategies.base import strategies
from disttrain.strategies.local_updates.engine import Landing, LocalUpdates, LocalUpdatesConfig
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.outer_step import OuterStep


class DiLoCo(LocalUpdates):
    """Outer steps with deltas that are applied ``delay < period`` local steps after their round.

    With an outer step that averages this is local SGD (arXiv 1805.09767), with heavy-ball momentum SlowMo (arXiv 1910.00643),
    with Nesterov's DiLoCo (arXiv 2311.08105), with fragments and a delay Streaming DiLoCo (arXiv 2501.18512, algorithm 2).
    """

    is_separable = True  # it supports sharded workers

    def close(self, fragment: Fragment) -> None:
        """Starts to average the round's deltas. With a delay, the engine calls ``land`` later, which calls :meth:`apply`."""
        self.post(fragment, self.delta(fragment))
        if self.delay == 0:
            self.land(fragment)

    def apply(self, fragment: Fragment, mean: Tensor) -> Tensor:
        """Makes the outer step, and then moves each worker: x ← mix · x + (1 − mix) · anchor."""
        direction = super().apply(fragment, mean)
        new = fragment.of(self.anchor)
        if self.mix:
            own = fragment.of(self.x)
            mixed = own.mul(self.mix).add_((1 - self.mix) * new)
            new = mixed.where(own != new, own)  # rounding would move frozen entries
        fragment.put(self.x, new)
        return direction

    def drain(self, fragment: Fragment, steps: int) -> None:
        """Ends a fragment's training, ``steps`` steps after its last round has closed.

        That round's mean moves workers to the anchor after ``delay`` steps. Only steps beyond these get another exchange.
        """
        self.land(fragment)
        is_first_round = steps >= self.steps  # in which no mean is applied
        overwritten_steps = 0 if is_first_round else self.delay
        if steps > overwritten_steps:
            self.post(fragment, self.delta(fragment))
            self.land(fragment)


@strategies.register
class LocalSGDConfig(LocalUpdatesConfig):
    """Local SGD: workers train alone for a round, then average their models (arXiv 1805.09767). With ``warmup_steps`` it is
    post-local SGD (arXiv 1808.07217)."""

    name: Literal["local_sgd"] = "local_sgd"
    runs: ClassVar = DiLoCo


@strategies.register
class SlowMoConfig(LocalUpdatesConfig):
    """Local SGD with heavy-ball momentum for the averages (arXiv 1910.00643)."""

    name: Literal["slowmo"] = "slowmo"
    runs: ClassVar[type[Any]] = DiLoCo
    outer_lr: float = Field(1.0, gt=0)
    """The outer learning rate."""
    outer_momentum: float = Field(0.5, ge=0, lt=1)
    """The outer momentum. The paper uses 0.4 to 0.8, more for more workers."""

    @property
    def outer(self) -> OuterStep:
        return OuterStep(self.outer_lr, self.outer_momentum)


@strategies.register
class DiLoCoConfig(LocalUpdatesConfig):
    """Local SGD with Nesterov momentum for the averages (arXiv 2311.08105)."""

    name: Literal["diloco"] = "diloco"
    runs: ClassVar[type[Any]] = DiLoCo
    outer_lr: float = Field(0.7, gt=0)
    """The outer learning rate."""
    outer_momentum: float = Field(0.5, ge=0, lt=1)
    """The outer momentum. The paper's 0.9 needs a hundred rounds or more, and can otherwise end behind one worker."""

    @property
    def outer(self) -> OuterStep:
        return OuterStep(self.outer_lr, self.outer_momentum, nesterov=True)


@strategies.register
class StreamingDiLoCoConfig(DiLoCoConfig):
    """DiLoCo for one part of the layers at a time, with exchanges in the background (arXiv 2501.18512)."""

    name: Literal["streaming_diloco"] = "streaming_diloco"  # type: ignore[assignment]
    fragments: int = Field(3, ge=1)
    """The number of parts into which the layers are divided. Their exchanges take turns."""
    delay: int = Field(1, ge=0)
    """Local steps that an exchange may take. The paper advises at most 5."""
    mix: float = Field(0.5, ge=0, le=1)
    """How much of a worker's own parameters stays when an exchange arrives. 0: nothing. 1: the exchange is ignored."""

    @property
    def landing(self) -> Landing:
        return Landing(self.delay, self.fragments, self.mix)

    def check_settings(self) -> None:
        super().check_settings()
        if self.delay >= self.period:
            raise ValueError(f"delay={self.delay} must be less than period={self.period}; for a whole round of delay use co2")
        if self.fragments > self.period:
            raise ValueError(f"fragments={self.fragments} must be at most period={self.period}, for one is exchanged in a step")
