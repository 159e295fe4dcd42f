"""``delay: 1`` hides the whole exchange of a step's gradients behind the next step.

The optimizer steps with the mean of the previous step's gradients, while this step's are on their way. That is the full overlap
of "CO2: Efficient Distributed Training with Full Communication-Computation Overlap" (arXiv 2401.16265), in every step.

A gradient at the common model would lack the mean in flight, which ruins AdamW. So each worker takes its gradient after a *trial
step*, its own guess of that mean's update: see `optim/trial_steps.py`. The driver adds the trial step before a forward pass, and
takes it back before the optimizer's step. Between steps, the model is the common one.

The first steps wait for their means, because Adam's first updates are large and hard to guess. The last of these means is used
twice, and the last step's mean never. So the optimizer steps whenever the loop does, and the schedule stays as it is.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from disttrain.core.parameters import Layout, Unit
from disttrain.strategies.base import Strategy
from disttrain.strategies.in_groups import InGroups
from disttrain.strategies.roles import Blocks, HasArrangement, HasBlocks, LateGradients, MayDelayGradients
from disttrain.strategies.rounds import Pending
from disttrain.worlds.world import InFlight, World


class Delayed(HasArrangement, HasBlocks, MayDelayGradients, Strategy):
    """Runs the ``reduce`` of an ``inner`` strategy as a job on that strategy's lane, and takes the result a step later.

    The driver calls :meth:`reduce` in the optimizer's step, with all parameters. The job changes the inner strategy's state, so
    only :meth:`settle` makes that safe to read.
    """

    replicated = lockstep = True
    late_gradients: LateGradients

    def __init__(self, config: Any, inner: InGroups) -> None:
        super().__init__(config)
        self.inner = inner
        self.temporary_copies = inner.temporary_copies + 3  # the own gradient, the mean, and the common weights

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self.inner.context = self.context
        self.inner.begin(x, layout, world, seed)
        waits_left = torch.full((1, 1), self.config.delay_after, device="cpu")
        self.late_gradients = LateGradients(torch.zeros_like(x), torch.zeros_like(x, dtype=torch.bfloat16), waits_left)
        self._pending = Pending([layout.d], x[:1], InFlight.take)

    def reduce(self, units: Sequence[Unit], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Starts to exchange the ``gradients``, and returns the mean of the previous ones."""
        mean, own = self._pending.take(0), self.late_gradients.own
        for unit, gradient in zip(units, gradients, strict=True):
            unit.flat(own).copy_(gradient)
        assert self.inner.gradients is not None
        self._pending.post(0, self.inner.gradients.start(self._average, own))
        if self.late_gradients.waits_left.sub_(1).clamp_(min=0):
            mean = self._pending.take(0)
        if mean is None:
            self.settle()
            mean = self._pending.state["landed"].to(own.device, copy=True)
        return [unit.flat(mean) for unit in units]

    def _average(self, own: Tensor) -> Tensor:
        units = self.layout.units
        means, vector = self.inner.reduce(units, [unit.flat(own) for unit in units]), torch.zeros_like(own[:1])
        torch._foreach_copy_([unit.flat(vector) for unit in units], means)
        return vector

    def settle(self) -> None:
        self._pending.settle(site=self.world.site)

    def finish(self) -> Tensor:
        self._pending.discard()
        return self.evaluation()

    def widen(self, x: Tensor, layout: Layout) -> None:
        self._pending.discard()
        super().widen(x, layout)

    @property
    def shared(self) -> dict[str, Tensor]:
        return self.inner.shared | self._pending.state | {"waits_left": self.late_gradients.waits_left}

    @property
    def local(self) -> dict[str, Tensor]:
        return self.inner.local | {"trial": self.late_gradients.trial}

    @property
    def blocks(self) -> dict[str, Blocks]:
        return self.inner.blocks if isinstance(self.inner, HasBlocks) else {}

    @property
    def arrangement(self) -> dict[str, int]:
        return self.inner.arrangement

    def rearrange(self, saved: Mapping[str, int]) -> None:
        self.inner.rearrange(saved)

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        self.inner.adopt(saved)
        self.late_gradients.trial.copy_(torch.stack([each["trial"] for each in saved]).float().mean(0))

    @property
    def description(self) -> str:
        return "; ".join(filter(None, [self.inner.description, "each mean is applied a step later"]))
