"""Refines the steps of AdamW and its kin: every few steps, a worker makes their sum isotropic. That sends nothing.

Most of such a sum lies in a few directions. Signs would keep little of the others, so the outer step comes too late for them.
`docs/explanations/second_machine.md` has the measurements.
"""

import torch
from torch import Tensor

from disttrain.optim.muon import LEAST_NORM, newton_schulz
from disttrain.optim.precision import has_fast_bfloat16
from disttrain.strategies.local_updates import defaults
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.outer import map_matrices_

STEPS = 4
"""In a sum. Eight gain less, and two no more."""


def refined(sums: Tensor) -> Tensor:
    """Makes the singular values of ``[..., m, n]`` about equal. Zeros stay, and so does the norm, which the learning rate sets.

    No other worker has to get the same result, so Muon's precision is enough.
    """
    dtype = torch.bfloat16 if sums.is_cuda and has_fast_bfloat16(sums.device) else sums.dtype
    with torch.autocast(sums.device.type, enabled=False):  # a script may step inside one
        polar = newton_schulz(sums, dtype).to(sums.dtype).mul_(sums != 0)
    size, polar_size = (torch.linalg.matrix_norm(each, keepdim=True) for each in (sums, polar))
    return polar.mul_(size / polar_size.clamp_min(LEAST_NORM))


class Refiner:
    """Refines what optimizers do to the live parameters ``x [L, d]``. Whoever else moves these moves ``start`` alike.

    Attributes:
        start: ``[L, d]`` on the device ``home``: the parameters without the steps that are not refined yet.
    """

    def __init__(self, x: Tensor, home: torch.device, model_entries: int) -> None:
        self._x, self._model_entries = x, model_entries
        self.start = x.to(home, copy=True)

    @torch.no_grad()
    def refine(self, fragment: Fragment, row: int) -> None:
        x, kept = (fragment.of(each)[row : row + 1] for each in (self._x, self.start))
        start = kept.to(x.device)
        sums = start - x
        map_matrices_(refined, sums, fragment.layout, x.device, self._model_entries, defaults.STRIP_WIDTH)
        kept.copy_(torch.sub(start, sums, out=x))
