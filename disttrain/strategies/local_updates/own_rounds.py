"""Outer steps that a worker makes by itself while no mean lands. The isotropic step helps AdamW even on one machine.

Their state is in the host's memory, and exists only as long. Checkpoints do without it: it begins again within a round.
"""

from dataclasses import replace

import torch
from torch import Tensor

from disttrain.parameters import Layout
from disttrain.strategies.local_updates.outer import OuterStep, make_isotropic_
from disttrain.strategies.local_updates.overshoot import Overshoot
from disttrain.worlds.world import CPU

FIRST_ROUND = 2
"""They begin when a mean is late, and the anchor lacks the steps of so many rounds."""


class OwnRounds:
    """The rounds of one worker's fragment ``x [1, d_f]``. They begin now, with the run's outer ``momentum``."""

    def __init__(self, x: Tensor, momentum: Tensor) -> None:
        self._momentum = momentum.to(CPU, copy=True)
        self._start = x.to(CPU, momentum.dtype, copy=True)
        self._overshoot = Overshoot(1)

    @torch.no_grad()
    def close_(self, x: Tensor, outer: OuterStep, layout: Layout, model_entries: int) -> None:
        """Replaces the change of ``x`` in this round by an outer step. Its rate is 1, for no mean has shortened the delta."""
        delta = self._start.to(x.dtype).to(self._start.dtype) - x.to(CPU)
        if self._overshoot.is_shown_by(0, delta):
            self._momentum.zero_()
            self._start.copy_(x)
            return
        make_isotropic_(delta, layout, x.device, model_entries, outer.strip_width)
        replace(outer, lr=1.0).step_(self._start, self._momentum, delta)
        x.copy_(self._start)
