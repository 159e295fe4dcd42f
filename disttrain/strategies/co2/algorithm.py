"""``co2``: workers average what they have learned in one round, while they already train the next.

"CO2: Efficient Distributed Training with Full Communication-Computation Overlap" (arXiv 2401.16265).

In a round, each worker makes ``period`` optimizer steps alone, on its parameters x. The anchor A is the common model. When a
round closes, each worker starts to send its delta D = A − x. The mean of all deltas is needed only when the next round closes, so
it is stale. An outer optimizer (`strategies/local_updates/outer_step.py`) then turns it into the outer step U:

    in the paper                     A ← A − U        x ← A
    by default (keeps_progress)      A ← A − U        x ← x + D − U

In the paper, workers begin each round without what they have just learned. By default they keep that, and only replace their own
old delta by the common step. So the mean of their models is never late. The default also fits the period to the link
(`strategies/local_updates/period_fitting.py`), and sends deltas in two bits. `config.py` has the settings, and the paper's
defaults. Long rounds are left to ``thin_link``: see `long_rounds.py`.

The base class in `strategies/local_updates/engine.py` counts the steps, calls ``close``, and runs the exchanges in the
background.

In a group of workers, each member closes the round for its own part of the vectors alone. The group gathers U and D − U
afterwards, while the next delta is already being compressed.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from torch import Tensor

from disttrain.core.parameters import Layout
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.period_fitting import WithFittedPeriod
from disttrain.worlds.world import World


class OwnParts(NamedTuple):
    """This process's parts of the vectors that an outer step changes. Without groups, they are the vectors themselves."""

    anchor: Tensor
    momentum: Tensor
    x: Tensor
    changes: list[tuple[Tensor, Tensor, float]]
    """The additions that the whole anchor and parameters still lack: (whole vector, own part of the change, factor)."""


class CO2(WithFittedPeriod):
    """The strategy ``co2``. Begin with :meth:`close`. All methods run in the training loop's thread."""

    is_separable = True  # it supports sharded workers
    waited_steps = 0
    """The steps at the start in which workers wait for each mean. Parameters move far then, so a stale mean costs most."""

    @property
    def fits_link(self) -> bool:
        return bool(self.config.fits_link)

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self.waited_steps = self.config.waited_steps(self.context.total_steps)
        # These are tensors, so that updating them does not wait for a GPU.
        self._moved = self.anchor.new_zeros(1, 1)  # ‖U‖ of the last outer step
        self._penalty = self.anchor.new_ones(1, 1)  # the divisor of the last stale mean
        self._clipped = self.anchor.new_zeros(())  # the share of the last outer step's entries that were at the limit
        if self.config.keeps_progress:
            self.keep_deltas(self.dtype)  # allocates D, which _sent_of() returns

    # --- a round -----------------------------------------------------------------------------------------------------

    def close(self, fragment: Fragment) -> None:
        """Ends a round: applies the previous round's mean, and starts to average this round's deltas."""
        with self._own_parts(fragment) as own:
            early_delta = self._early_delta(fragment)
            self._apply_pending_mean(fragment, own, is_stale=True)
            self.fit_period()
            self._start_exchange(fragment, own, early_delta)
            if self.steps <= self.waited_steps:
                self._apply_pending_mean(fragment, own, is_stale=False)
        if not self.config.keeps_progress:
            self.x.copy_(self.anchor)

    def _early_delta(self, fragment: Fragment) -> Tensor | None:
        """Returns the delta of the paper's variant, which must be taken before the anchor moves.

        Returns None if workers keep their progress: their A − x contains the previous delta until the outer step removes it.
        """
        return None if self.config.keeps_progress else self.delta(fragment)

    def _apply_pending_mean(self, fragment: Fragment, own: OwnParts, is_stale: bool) -> None:
        """Waits for the exchange in flight, and makes the outer step with its mean."""
        mean = self.take_part(fragment)
        if mean is None:  # this is the first round, or workers have waited for the last mean
            self._moved.zero_()
            return
        if is_stale:
            self._penalise(fragment, mean)
        self._outer_step(fragment, own, mean)

    def _start_exchange(self, fragment: Fragment, own: OwnParts, early_delta: Tensor | None) -> None:
        if early_delta is not None:
            self.post(fragment, early_delta)
            return
        delta = self._subtract(own.anchor, own.x, out=self._sent_of(fragment))  # D = A − x, kept for the next outer step
        self._post(fragment, delta)  # like post(), for a delta that is this worker's part already

    def drain(self, fragment: Fragment, steps: int) -> None:
        """Ends the run: applies the pending mean, and then that of the unfinished round, which has ``steps`` steps."""
        with self._own_parts(fragment) as own:
            early_delta = self._early_delta(fragment)
            self._apply_pending_mean(fragment, own, is_stale=True)
            if steps:
                self._start_exchange(fragment, own, early_delta)
                self._apply_pending_mean(fragment, own, is_stale=self.steps >= self.waited_steps)

    # --- the outer step ----------------------------------------------------------------------------------------------

    def _penalise(self, fragment: Fragment, mean: Tensor) -> None:
        """Divides a stale mean by Λ = 1 + ‖last outer step‖ / ‖mean‖, in place.

        The paper divides by a staleness gap, whose formula we could not obtain. Ours follows "Gap Aware Mitigation of Gradient
        Staleness" (arXiv 1909.10802).
        """
        if self.config.penalty == "gap":
            length = self._length(fragment, mean)
            gap = (self._moved / length).where(length > 0, 0.0)
            self._penalty.copy_(1 + gap)
            mean.div_(self._penalty)

    def _outer_step(self, fragment: Fragment, own: OwnParts, mean: Tensor) -> Tensor:
        """Moves the anchor, and workers that keep their progress. Returns the direction: U = outer_lr · direction."""
        direction = self._move_anchor(fragment, own, mean)  # A ← A − U
        if self.has_parts:  # a group gathers later. It needs copies, because the momentum and D may change until then
            own.changes.append((self.anchor, direction.clone(), -self.outer.lr))
        if self.config.keeps_progress:
            shift = self._sent_of(fragment).sub_(direction, alpha=self.outer.lr)  # D − U, in the memory of D
            own.x.add_(shift)
            if self.has_parts:
                own.changes.append((self.x, shift.clone(), 1))
        self._measure_step(fragment, direction)
        return direction

    def _move_anchor(self, fragment: Fragment, own: OwnParts, mean: Tensor) -> Tensor:
        return self.outer.step_(own.anchor, own.momentum, mean)

    def _measure_step(self, fragment: Fragment, direction: Tensor) -> None:
        """Records an outer step for the next penalty and for the metrics. In a group, this is a collective."""
        self._moved.copy_(self.outer.lr * self._length(fragment, direction))
        if self.outer.clip is not None:
            is_clipped = direction.abs() >= self.outer.clip
            counts = self.parts[fragment.number].measure_each(lambda part: part.sum(1, keepdim=True), is_clipped)
            self._clipped = counts.sum() / self.anchor.numel()

    def apply(self, fragment: Fragment, mean: Tensor) -> Tensor:
        """Makes the outer step with a whole mean. It serves the base class's ``land``, which the rounds above do not use."""
        parts = self.parts[fragment.number]
        with self._own_parts(fragment) as own:
            return parts.whole(self._outer_step(fragment, own, parts.own(mean)))

    # --- groups ------------------------------------------------------------------------------------------------------

    @contextmanager
    def _own_parts(self, fragment: Fragment) -> Iterator[OwnParts]:
        """Yields this process's parts. Afterwards, the whole vectors get the changes of all workers of the group.

        Gathering the new parts instead would splice two models, if a script has just loaded weights on one worker alone.
        """
        parts = self.parts[fragment.number]
        momentum = parts.own(self.momentum) if self.outer.momentum else self.momentum  # an unused one is empty
        own = OwnParts(parts.own(self.anchor), momentum, parts.own(self.x), changes=[])
        yield own
        for vector, change, factor in own.changes:
            parts.add_to(vector, change, factor)  # an all-gather inside the group
        # Each member has updated its part of the momentum, so the whole is gathered from the parts.
        if own.changes and self.outer.momentum:
            self.momentum.zero_()
            parts.add_to(self.momentum, own.momentum)

    # --- state and descriptions --------------------------------------------------------------------------------------

    @property
    def shared(self) -> dict[str, Tensor]:
        """The state for checkpoints that is equal on all workers."""
        return super().shared | {"moved": self._moved, "penalty": self._penalty}

    @property
    def arrangement(self) -> dict[str, int]:
        """The choices that a checkpoint stores, and that :meth:`rearrange` gets when the run resumes."""
        return super().arrangement | {"keeps_progress": int(self.config.keeps_progress)}

    def rearrange(self, saved: Mapping[str, int]) -> None:
        """Switches to the paper's defaults if the saved run had them, as all runs of earlier releases did."""
        if self.config.keeps_progress and not saved.get("keeps_progress"):
            config = self.config.as_begun_without_progress()
            if config is not None:
                self.context.notify("note: strategy.keeps_progress stays false, as in the state; a new run has another default")
                self.begin_anew(config)
        super().rearrange(saved)

    @property
    def description(self) -> str:
        waited = f"; waited for in the first {self.waited_steps} steps" if self.waited_steps else ""
        progress = "workers begin each round at the anchor (keeps_progress=false)"
        if self.config.keeps_progress:
            progress = f"workers keep their progress meanwhile; {self.outer.description}"
        fitted = "; rounds grow until they hide the exchange" if self.config.fits_link else ""
        return f"{super().description}{waited}; {progress}{fitted}"

    @property
    def warning(self) -> str:
        return str(self.config.risk)

    @property
    def metrics(self) -> dict[str, float]:
        own = {"penalty": self._penalty, "outer_step_norm": self._moved, "fraction_clipped": self._clipped}
        return super().metrics | {name: float(value) for name, value in own.items()}
