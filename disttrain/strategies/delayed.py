"""``delay: 1`` hides the whole exchange of a step's gradients behind the next step.

The optimizer steps with the mean of the previous step's gradients, while this step's are on their way. That is the full overlap
of "CO2: Efficient Distributed Training with Full Communication-Computation Overlap" (arXiv 2401.16265), in every step.

A gradient at the common model would lack the mean in flight, which ruins AdamW. So each worker takes its gradient after a trial
step, its own guess of that mean's update: see `optim/trial_steps.py`. The driver adds the trial step before a forward pass, and
takes it back before the optimizer's step. Between steps, the model is the common one.

The first steps wait for their means, because Adam's first updates are large and hard to guess. The last of these means is used
twice, and the last step's mean never. So the optimizer steps whenever the loop does, and the schedule stays as it is.

The delay keeps 10 bytes for each parameter: one vector, in which the gradients become their mean, the trial step in 16 bits,
and the common weights.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from disttrain.core.batching import in_batches
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.tensors import copy_each_
from disttrain.strategies.base import Strategy
from disttrain.strategies.in_groups import InGroups
from disttrain.strategies.pending import Pending
from disttrain.strategies.roles import (
    HasArrangement,
    HasStateLayouts,
    HasStatesByParameter,
    LateGradients,
    MayDelayGradients,
    StateLayout,
)
from disttrain.worlds.world import InFlight, Lane, World

PORTIONS = 48
"""A paced exchange, which the driver starts job by job during the next step, has about so many jobs."""
LEAST_ENTRIES = 2**22
"""The minimum size of a portion, because each one costs kernel launches."""
PORTIONS_OF_ONE_JOB = 8
"""Without pacing, one job sends so many portions in turn. More would save memory, but each waits for the link's latency."""


class Delayed(HasArrangement, HasStateLayouts, HasStatesByParameter, MayDelayGradients, Strategy):
    """Lets an ``inner`` strategy reduce in jobs on its lane, and takes the result a step later.

    The driver calls :meth:`swap_gradients` in the optimizer's step, with all parameters. The jobs change the inner strategy's
    state, so only :meth:`settle` makes that safe to read. The methods for checkpoints (`roles.py`) add the mean in flight and the
    trial step to the inner strategy's state.
    """

    replicated = True
    lockstep = True
    late_gradients: LateGradients

    def __init__(self, config: Any, inner: InGroups) -> None:
        super().__init__(config)
        self.inner = inner
        self.temporary_copies = inner.temporary_copies + 2  # the vector in flight, and the common weights

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self.inner.context = self.context
        self.inner.begin(x, layout, world, seed)
        waits_left = torch.full((1, 1), self.config.delay_after, device="cpu")
        self.late_gradients = LateGradients(torch.zeros_like(x, dtype=torch.bfloat16), waits_left)
        self._pending = Pending([layout.d], x[:1], self._receive)  # its one slot, number 0, holds the exchange in flight
        self._portions: list[Sequence[ParameterSlice]] = []  # of a paced exchange; the first _num_sent of them have started
        self._num_sent = 0

    def reduce(self, units: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Starts to exchange the ``gradients``, and returns the mean of the previous ones."""
        copies = [gradient.clone() for gradient in gradients]
        self.swap_gradients(units, copies)
        return [mean[:1] for mean in copies]

    def swap_gradients(
        self,
        params: Sequence[ParameterSlice],
        gradients: Sequence[Tensor],
        with_the_mean: Callable[[Tensor], object] = lambda _: None,
    ) -> None:
        """Starts to average the ``gradients``, and overwrites them by the previous mean, which ``with_the_mean`` gets first."""
        late = self.late_gradients
        given = dict(zip(params, gradients, strict=True))
        mean = self._take()
        late.waits_left.sub_(1).clamp_(min=0)
        still_waits = bool(late.waits_left)
        if not still_waits:
            copy_each_(_views_in(given, late.trial), gradients)  # the driver turns them into the trial step
        if mean is not None and not still_waits:
            with_the_mean(mean)
            self._start(self._swapped(given, mean))
            return
        # One of the first steps, or no mean is in flight: wait for the mean of these very gradients.
        vector = self.x.new_zeros(self.x.shape)
        copy_each_(_views_in(given, vector), gradients)
        self._start(vector)
        mean = self._take()
        assert mean is not None
        with_the_mean(mean)
        copy_each_(gradients, _views_in(given, vector))
        if not still_waits:  # the next step has no newer mean, so it takes this one again
            self._vector = vector
            self._pending.post(0, self._lane.start(_follow_the_loop))

    def _swapped(self, gradients: Mapping[ParameterSlice, Tensor], mean: Tensor) -> Tensor:
        """Swaps the contents of the gradients and the ``mean [1, d]``. Returns the old gradients as a vector ``[L, d]``."""
        vector = mean if len(self.x) == 1 else mean.expand_as(self.x).clone()
        for params in in_batches(gradients, lambda param: param.numel, max(LEAST_ENTRIES, self.layout.numel // PORTIONS)):
            some = {param: gradients[param] for param in params}
            own = list(some.values())
            views = _views_in(some, vector)
            means = torch._foreach_mul(views, 1)  # copies, in few launches
            copy_each_(views, own)
            copy_each_(own, means)
            del means  # before the next ones are made
        return vector

    def _start(self, vector: Tensor) -> None:
        """Starts to average the ``vector [L, d]`` in place. Jobs reach it by ``self``, as they may not write to arguments."""
        self._vector = vector
        if self.context.paces_late_gradients:
            portions = self._in_portions(PORTIONS)
            if len(portions) > 1:  # send_late_gradients() starts them
                self._portions = portions
                self._num_sent = 0
                self._lane.start(_follow_the_loop)
                return
        portions = self.world.part.in_messages(self.layout, self._in_portions(PORTIONS_OF_ONE_JOB))
        self._pending.post(0, self._lane.start(self._average, portions))

    def _in_portions(self, number: int) -> list[Sequence[ParameterSlice]]:
        """Divides the parameters into about ``number`` portions, last layer first, as backward would.

        It goes by their unsharded sizes, so all processes of a host get the same portions.
        """
        whole = self.world.part.whole(self.layout)
        sizes = {param.name: param.numel for param in whole.params}
        entries = max(LEAST_ENTRIES, whole.numel // number)
        return list(in_batches(reversed(self.layout.params), lambda param: sizes[param.name], entries))

    @property
    def _lane(self) -> Lane:
        assert self.inner.gradients is not None
        return self.inner.gradients

    def send_late_gradients(self, share: float) -> None:
        while self._num_sent < min(1.0, share) * len(self._portions):
            self._num_sent += 1
            with self._lane.on_its_stream():  # the gradients are the last step's, so no pass of this one is waited for
                flight = self._lane.start(self._average, [self._portions[self._num_sent - 1]])
            if self._num_sent == len(self._portions):  # a lane keeps its order, so the last job stands for all
                self._pending.post(0, flight)

    def _average(self, portions: Sequence[Sequence[ParameterSlice]]) -> None:
        """Runs on the lane."""
        for params in portions:
            self.inner.reduce_in_place(params, [param.flat(self._vector) for param in params])

    def _take(self) -> Tensor | None:
        """Starts the remaining portions, and waits for the mean; None if no exchange is pending."""
        self.send_late_gradients(1.0)
        return self._pending.take(0)

    def _receive(self, flight: InFlight) -> Tensor:
        """Waits for the exchange, commits the inner strategy's state, and returns the mean. ``_pending`` calls it."""
        flight.take()
        self.inner.settle()
        mean = self._vector[:1]
        del self._vector
        return mean

    def settle(self) -> None:
        self.send_late_gradients(1.0)
        self._pending.settle(shard_group=self.world.shard_group)

    def finish(self) -> Tensor:
        self._take()
        return self.evaluation()

    def widen(self, x: Tensor, layout: Layout) -> None:
        self._take()
        super().widen(x, layout)

    @property
    def shared(self) -> dict[str, Tensor]:
        return self.inner.shared | self._pending.state | {"waits_left": self.late_gradients.waits_left}

    @property
    def local(self) -> dict[str, Tensor]:
        return self.inner.local | {"trial": self.late_gradients.trial}

    @property
    def state_layouts(self) -> dict[str, StateLayout]:
        return self.inner.state_layouts if isinstance(self.inner, HasStateLayouts) else {}

    def states_by_parameter(self) -> dict[str, dict[str, Tensor]]:
        states = self.inner.states_by_parameter() if isinstance(self.inner, HasStatesByParameter) else {}
        for kind, vector in (self._pending.state | {"trial": self.late_gradients.trial}).items():
            if vector.is_floating_point():  # not the flag that says whether a mean is stored
                states[kind] = {param.name: param.flat(vector) for param in self.layout.params}
        return states

    def load_states(self, states: Mapping[str, Mapping[str, Tensor]]) -> None:
        if isinstance(self.inner, HasStatesByParameter):
            self.inner.load_states(states)

    def load_server_errors(self, errors: Mapping[str, Tensor]) -> None:
        if isinstance(self.inner, HasStatesByParameter):
            self.inner.load_server_errors(errors)

    @property
    def arrangement(self) -> dict[str, int]:
        return self.inner.arrangement

    def rearrange(self, saved: Mapping[str, int]) -> None:
        self.settle()  # the exchange in flight uses the states that this may replace
        self.inner.rearrange(saved)

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> str:
        self.late_gradients.trial.copy_(torch.stack([state["trial"] for state in saved]).float().mean(0))
        return self.inner.adopt(saved)

    @property
    def description(self) -> str:
        return "; ".join(filter(None, [self.inner.description, "each mean is applied a step later"]))


def _views_in(gradients: Mapping[ParameterSlice, Tensor], vector: Tensor) -> list[Tensor]:
    """Returns a view of ``vector [L, d]`` with the shape of each gradient."""
    return [param.flat(vector).view(gradient.shape) for param, gradient in gradients.items()]


def _follow_the_loop() -> None:
    """A job that does nothing. Starting it makes the lane's CUDA stream wait for the kernels that the loop has launched."""
