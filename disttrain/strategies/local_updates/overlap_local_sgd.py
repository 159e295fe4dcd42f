"""Overlap-Local-SGD: workers are never reset, only pulled towards an anchor that is a round behind them.

"Overlap Local-SGD: An Algorithmic Approach to Hide Communication Delays in Distributed SGD" (arXiv 2002.09539), with momentum of
the anchor, which the authors' code calls ``gmf``.
"""

from typing import ClassVar, Literal

import torch
from pydantic import Field

from disttrain.strategies.base import strategies
from disttrain.strategies.local_updates.engine import Landing, LocalUpdates, LocalUpdatesConfig
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.outer_step import OuterStep


class OverlapLocalSGD(LocalUpdates):
    """Does three things at the end of a round (:meth:`close`), in the training loop's thread.

    1. The mean delta of the previous round is applied to the anchor z, the common model (``land``).
    2. Each worker moves towards the anchor: x ← (1 − pull) x + pull z.
    3. It starts to average z − x, with the new x, on a lane (``post``).
    """

    config: "OverlapLocalSGDConfig"
    is_separable = True  # it supports sharded workers

    def close(self, fragment: Fragment) -> None:
        self.land(fragment)
        delta = (self.anchor - self.x).mul_(1 - self.config.pull)
        torch.sub(self.anchor, delta, out=self.x)
        self.post(fragment, delta)


@strategies.register
class OverlapLocalSGDConfig(LocalUpdatesConfig):
    """Local SGD whose exchange runs in the background. Workers are pulled towards a common anchor (arXiv 2002.09539)."""

    name: Literal["overlap_local_sgd"] = "overlap_local_sgd"
    runs: ClassVar = OverlapLocalSGD
    pull: float = Field(0.2, gt=0, lt=1)
    """How far workers are pulled towards the anchor, as a share of the way."""
    outer_momentum: float = Field(0.7, ge=0, lt=1)
    """The momentum of the anchor."""

    @property
    def outer(self) -> OuterStep:
        return OuterStep(momentum=self.outer_momentum)

    @property
    def landing(self) -> Landing:
        return Landing(self.delay)

    @property
    def delay(self) -> int:
        return self.period
