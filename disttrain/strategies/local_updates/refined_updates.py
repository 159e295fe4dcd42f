"""The engine's side of `refining.py`: when workers refine their steps, and how the engine moves them without that."""

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.parameters import Layout
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.late import LateUpdates
from disttrain.strategies.local_updates.refining import STEPS, Refiner
from disttrain.strategies.optimizer_kind import Steps
from disttrain.worlds.world import CPU, World


class RefinedUpdates(LateUpdates):
    """A subclass makes its changes of the parameters in all of :attr:`_moved`."""

    in_16_bits = False
    """Whether the run's first worker has such weights. They would round a refined sum away."""
    fewest_steps_to_refine = 0
    """A new run that is shorter goes without ``refines_steps``; set it before :meth:`begin`."""

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._refiner: Refiner | None = None
        self._has_steps_to_refine = False
        if not hasattr(self, "_refines"):  # a restored state may have overruled the config
            is_long = not self.total_steps or self.total_steps >= self.fewest_steps_to_refine
            self._refines = torch.tensor([[self.config.refines_steps and is_long]], device=CPU)

    def follow(self, optimizer: Optimizer) -> None:
        if Steps.of(optimizer) is Steps.NORMALISED:
            self.expect_adams_steps()

    def expect_adams_steps(self) -> None:
        self._has_steps_to_refine = not (self.in_16_bits or self.weights_have_16_bits or self.x.element_size() == 2)
        self._provide_refiner()

    def _provide_refiner(self) -> None:
        if self._has_steps_to_refine and self._refiner is None and self._refines:
            self._refiner = Refiner(self.x, self.anchor.device, self.layout.d)

    @property
    def refiner(self) -> Refiner | None:
        self._provide_refiner()  # a restored state may want one
        return self._refiner if self._refines else None

    @property
    def _moved(self) -> list[Tensor]:
        return [self.x] if self.refiner is None else [self.x, self.refiner.start]

    # --- when --------------------------------------------------------------------------------------------------------

    def after_step(self) -> None:
        """Sums follow each fragment's rounds, so that all of a delta is refined."""
        if self.refiner is not None and self.steps >= 0:
            for fragment, age in zip(self.fragments, self.timetable.ages(self.steps + 1), strict=True):
                for row in range(len(self.x)) if age % STEPS == 0 else ():
                    if age == 0 or not self._late_steps(fragment, row):
                        self.refine(fragment, row)
        super().after_step()

    def count_step(self, is_missed: bool = False, row: int = 0) -> None:
        """Sums follow the worker's own steps while the timetable is behind them."""
        super().count_step(is_missed, row)
        for fragment in () if is_missed or self.refiner is None else self.fragments:
            if (steps := self._late_steps(fragment, row)) and steps % STEPS == 0:
                self.refine(fragment, row)

    def refine(self, fragment: Fragment, row: int) -> None:
        assert self.refiner is not None
        self.refiner.refine(fragment, row)

    # --- other weights -----------------------------------------------------------------------------------------------

    def _begin_sums(self, rows: int | slice = slice(None)) -> None:
        if self.refiner is not None:
            self.refiner.start[rows].copy_(self.x[rows])

    def open(self) -> None:
        super().open()
        self._begin_sums()

    def restart(self, origin: Tensor) -> None:
        super().restart(origin)
        self._begin_sums()

    def join(self) -> None:
        super().join()
        self._begin_sums()

    def rejoin(self, row: int = 0) -> bool:
        keeps_its_model = super().rejoin(row)
        self._begin_sums(row)
        return keeps_its_model

    @property
    def local(self) -> dict[str, Tensor]:
        return super().local | ({} if self.refiner is None else {"refined": self.refiner.start})
