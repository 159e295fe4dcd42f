"""Refines the steps of AdamW and its kin: every few steps, a worker makes their sum isotropic. That sends nothing.

Most of an unrefined sum lies in a few directions. Compression to signs would lose most of the others, so an isotropic outer step
could not restore them. `docs/benchmarks.md` has the measurements. All code here runs in the training loop's thread.
"""

import torch
from torch import Tensor

from disttrain.optim.muon import LEAST_NORM, newton_schulz
from disttrain.optim.precision import has_fast_bfloat16
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.outer_step import map_matrices_
from disttrain.strategies.thin_link import defaults
from disttrain.strategies.thin_link.late_rounds import LateRounds

STEPS = 4
"""The steps in a refined sum. Eight steps gain less, and two gain no more."""


def refined(sums: Tensor) -> Tensor:
    """Makes the singular values of ``[..., m, n]`` about equal. Zeros stay, and so does the norm, which the learning rate sets.

    No other worker has to get the same result, so Muon's precision is enough.
    """
    dtype = torch.bfloat16 if sums.is_cuda and has_fast_bfloat16(sums.device) else sums.dtype
    with torch.autocast(sums.device.type, enabled=False):  # a script may step inside one
        polar = newton_schulz(sums, dtype).to(sums.dtype).mul_(sums != 0)
    size = torch.linalg.matrix_norm(sums, keepdim=True)
    polar_size = torch.linalg.matrix_norm(polar, keepdim=True)
    return polar.mul_(size / polar_size.clamp_min(LEAST_NORM))


class Refiner:
    """Refines the optimizers' changes of the live parameters ``x [L, d]``. Any other change must be made to ``start`` too.

    Attributes:
        start: ``[L, d]`` on the device ``state_device``: the parameters without the steps that are not refined yet.
    """

    def __init__(self, x: Tensor, state_device: torch.device, model_entries: int) -> None:
        self._x = x
        self._model_entries = model_entries
        self.start = x.to(state_device, copy=True)

    @torch.no_grad()
    def refine(self, fragment: Fragment, row: int) -> None:
        """Replaces the sum of a worker's steps since ``start`` by its refined form, and begins the next sum."""
        x = fragment.of(self._x)[row : row + 1]
        kept = fragment.of(self.start)[row : row + 1]
        start = kept.to(x.device)
        sums = start - x
        map_matrices_(refined, sums, fragment.layout, x.device, self._model_entries, defaults.STRIP_WIDTH)
        torch.sub(start, sums, out=x)
        kept.copy_(x)


class RefinedSteps:
    """The part of ``thin_link`` that decides when the workers of an ``engine`` refine their steps.

    Attributes:
        is_on: bool ``[1, 1]``; a restored state may overrule the config.
    """

    def __init__(self, engine: LocalUpdates, late: LateRounds, is_on: Tensor) -> None:
        self._engine = engine
        self._late = late
        self.is_on = is_on
        self._refiner: Refiner | None = None
        self._has_steps_to_refine = False

    def expect_adams_steps(self, in_16_bits: bool) -> None:
        """Notes that the optimizer is like Adam. Weights in 16 bits are not refined, because rounding would undo it."""
        self._has_steps_to_refine = not in_16_bits
        self._provide_refiner()

    def _provide_refiner(self) -> None:
        if self._has_steps_to_refine and self._refiner is None and self.is_on:
            engine = self._engine
            self._refiner = Refiner(engine.x, engine.anchor.device, engine.whole_layout.d)

    @property
    def refiner(self) -> Refiner | None:
        """The refiner, which is made at first need; None if refining is off, or does not suit the optimizer or the weights."""
        self._provide_refiner()  # a restored state may want one
        return self._refiner if self.is_on else None

    @property
    def moved(self) -> list[Tensor]:
        """The vectors that the engine must change together: the parameters, and the refiner's ``start`` if there is one."""
        return [self._engine.x] if self.refiner is None else [self._engine.x, self.refiner.start]

    @property
    def local(self) -> dict[str, Tensor]:
        return {} if self.refiner is None else {"refined": self.refiner.start}

    def begin_sums(self, rows: int | slice = slice(None)) -> None:
        """Begins new sums at the present parameters. Call it when the models of these workers were replaced."""
        if self.refiner is not None:
            self.refiner.start[rows].copy_(self._engine.x[rows])

    def before_tick(self) -> None:
        """Refines the sums that are due. They are aligned with each fragment's rounds, so that all of a delta is refined."""
        engine = self._engine
        if self.refiner is None or engine.steps < 0:
            return
        for fragment, age in zip(engine.fragments, engine.timetable.ages(engine.steps + 1), strict=True):
            if age % STEPS != 0:
                continue
            for row in range(len(engine.x)):
                # The age is 0 if the round closes now. Until then, after_own_step() refines for a worker whose round is late.
                if age == 0 or not self._late.steps_behind(fragment, row):
                    self._refine(fragment, row)

    def after_own_step(self, row: int) -> None:
        """Refines by the worker's own count of steps, while a late round keeps the timetable behind that count."""
        if self.refiner is None:
            return
        for fragment in self._engine.fragments:
            steps = self._late.steps_behind(fragment, row)
            if steps and steps % STEPS == 0:
                self._refine(fragment, row)

    def _refine(self, fragment: Fragment, row: int) -> None:
        assert self.refiner is not None
        with self._engine.part.live(fragment):
            self.refiner.refine(fragment, row)
