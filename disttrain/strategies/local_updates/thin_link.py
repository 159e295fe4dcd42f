"""Local updates for thin links: one bit for each parameter and round, while workers go on training.

Each worker trains alone for a round, and sends the signs of what has changed; error feedback sends the rest later. The exchange
lands ``delay`` steps after the round. With A the anchor, D a worker's delta, and D̄ the compressed mean of all:

    A ← A − αD̄        x ← x + D − αD̄

So a worker takes back its own delta, and keeps what it has learned since. Nothing is counted twice, because the next delta is
taken from the new anchor. The decayed error feedback is SparseLoCo's (arXiv 2508.15706), the landing LOSCAR-SGD's (arXiv
2605.20866).

Uncompressed and with a whole round of delay, this is CoCoD-SGD (arXiv 1906.12043).
"""

from typing import ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression import EF14, Compressor, Feedback, LowBit, ScaledSign
from disttrain.compression.base import pieces
from disttrain.parameters import Layout
from disttrain.strategies.base import strategies
from disttrain.strategies.local_updates.engine import Fragment, LocalUpdates, LocalUpdatesConfig
from disttrain.strategies.local_updates.outer import OuterStep, isotropic
from disttrain.worlds.world import World

LAST_EXCHANGES = 3
"""At the end of a run, with a compressor. Each sends what the error of the one before has left."""


class ThinLink(LocalUpdates):
    temporary_copies = 2.0

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        # D, while it is on its way. Few bits need no more than bfloat16: what it rounds off stays in x, for the next delta.
        coarse = x.dtype == torch.float32 and isinstance(self.config.compressor, ScaledSign | LowBit)
        self.sent = torch.zeros_like(x, dtype=torch.bfloat16 if coarse and self.delay else self.dtype)

    def close(self, fragment: Fragment) -> None:
        if self.delay == self.period:
            self.land(fragment)
        torch.sub(self.anchor.to(self.x.dtype).to(self.dtype), self.x, out=self.sent)  # as delta(), in the memory that is there
        self.post(fragment, self.sent)
        if self.delay == 0:
            self.land(fragment)
            self.x.copy_(self.anchor)

    def apply(self, fragment: Fragment, mean: Tensor) -> Tensor:
        for unit in fragment.units:
            if self.outer.isotropic and len(unit.shape) == 2:
                unit.of(mean).copy_(isotropic(unit.of(mean)))
        direction = super().apply(fragment, mean)
        for piece in pieces(self.x, self.layout.d):  # all at once would need another copy of the model
            self.x[:, piece].add_(torch.sub(self.sent[:, piece], direction[:, piece], alpha=self.outer.lr))
        return direction

    def drain(self, fragment: Fragment, steps: int) -> None:
        """Lands what is pending and closes the open round. Further exchanges send what error feedback still holds."""
        self.land(fragment)
        for _ in range(LAST_EXCHANGES if self._means else min(steps, 1)):
            self.close(fragment)
            self.land(fragment)
            self.outer = OuterStep()  # the others are no rounds, and get no momentum

    @property
    def warning(self) -> str:
        most = 2 * (1 + self.outer.momentum) / (1 + 2 * self.outer.momentum)  # Nesterov's limit, if workers reach their minimum
        return f"outer_lr above {most:.2f} oscillates if the model converges within a round" if self.outer.lr > most else ""

    @property
    def local(self) -> dict[str, Tensor]:
        return super().local | {"sent": self.sent}


@strategies.register
class ThinLinkConfig(LocalUpdatesConfig):
    """Local SGD that sends one bit for each parameter after a round, while workers go on training (arXiv 2508.15706,
    2605.20866)."""

    name: Literal["thin_link"] = "thin_link"
    runs: ClassVar = ThinLink
    period: int = Field(8, ge=1)
    """Local steps in a round. More of them send fewer bytes, and cost more in loss."""
    compressor: Compressor = ScaledSign()
    feedback: Feedback = EF14(decay=0.95)
    delay: int = Field(2, ge=0)
    """Local steps that an exchange may take, up to a whole round. Workers wait if it takes longer. Fewer are a little better for
    the loss."""
    outer_lr: float = Field(1.0, gt=0)
    """The outer learning rate, a factor for the mean delta."""
    outer_momentum: float = Field(0.0, ge=0, lt=1)
    """Nesterov momentum for the mean deltas. It needs 4 bytes per parameter."""
    isotropic: bool = False
    """Make the singular values of each matrix's mean delta equal (IsoLoCo, arXiv 2607.03011). See configs/isoloco.yaml."""
    nesterov: ClassVar[bool] = True

    def check_settings(self) -> None:
        super().check_settings()
        if self.delay > self.period:
            raise ValueError(f"delay={self.delay} must be at most period={self.period}: one exchange is on its way at a time")
        if self.isotropic and self.inner == "fsdp":
            raise ValueError("isotropic=true needs whole matrices, and inner=fsdp has shards: take inner=zero1")
