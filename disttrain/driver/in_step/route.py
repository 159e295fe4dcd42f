"""The route that averages gradients inside ``optimizer.step()``, in the runs where backward does not.

These are elastic runs, whose gradients go through a hub; sharded workers whose first process relays for the others; and runs with
the delay.

Under FSDP, ``world.shard_group`` is the group of this worker's processes, and ``world.part`` is this process's part of the model.
"""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from disttrain.core.complex_pairs import as_reals, complex_if, gradient_as_reals
from disttrain.core.products import lengths
from disttrain.core.tensors import overwrite
from disttrain.driver.in_step.loops_clipping import LoopsClipping
from disttrain.routes.base import Route, TrainingLoop
from disttrain.routes.step_gradients import StepGradients
from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.fragments import fragments_of
from disttrain.strategies.roles import MayDelayGradients, delays_gradients
from disttrain.worlds.world import Lane

OWN_GRADIENT = (
    "gradients are exchanged in optimizer.step(), so what the loop does before sees this worker's own gradient. A final "
    "clip_grad_norm_ of all parameters is applied to the mean"
)
"""A note that the integrations log at the start of a run."""


def norm_of_the_mean(strategy: Strategy, vector: Tensor) -> Tensor:
    """Returns the norm ``[1]`` of a ``vector [1, d]`` over all processes of a worker."""
    part = strategy.world.part
    vector = vector.to(torch.promote_types(vector.dtype, torch.float32))
    # has_all_rows: each process owns whole parameters, and not FSDP's shards. is_joined: the worker's first process relays.
    is_divided_by_parameters = part.has_all_rows and strategy.world.shard_group.size > 1
    must_match_any_sharding = part.is_joined or strategy.world.elastic or is_divided_by_parameters
    if vector.is_cuda and not must_match_any_sharding:  # one norm of the whole vector saves launches
        return lengths(vector)[0]
    # `length` gives the same bits however the model is divided. It takes a fragment, so the whole model becomes one.
    [everything] = part.of(fragments_of(part.whole(strategy.layout), 1, 1))
    return part.length(everything, vector)[0]


class StepRoute(Route):
    """Lets a strategy reduce all ``gradients`` at once, not bucket by bucket.

    The subclasses in `../sharded/routing.py` override the private methods, to work on FSDP's shards.
    """

    def __init__(self, strategy: Strategy, gradients: StepGradients) -> None:
        super().__init__(strategy.world)
        self._strategy = strategy
        self._gradients = gradients
        self._loop: TrainingLoop | None = None
        self._clipping: LoopsClipping | None = None
        self._bounds: Lane | None = None  # on which fixed workers agree on the bound of their loops' clipping
        self._bound = math.inf

    def bind(self, loop: TrainingLoop) -> None:
        self._loop = loop
        strategy = self._strategy
        world = strategy.world
        if world.elastic or (world.size > 1 and not strategy.context.knows_the_loop):
            self._clipping = LoopsClipping(
                lambda: [p for group in loop.optimizer.param_groups for p in group["params"]], loop.weights.undo
            )
            if not (world.elastic or delays_gradients(strategy)):  # these send the bound with messages that they have anyway
                self._bounds = world.lane("bounds")

    def before_step(self) -> None:
        if self._clipping is not None:
            self._bound = self._clipping.undo()

    @property
    def loops_bound(self) -> float:
        """This worker's own bound. Among fixed workers without a delay, :meth:`exchange` replaces it by the least of all."""
        return self._bound

    @property
    def ends_in_the_step(self) -> bool:
        return True

    @property
    def waits_for_the_step(self) -> bool:
        return True

    def exchange(self, has_gradients: bool) -> Tensor:
        """Returns a norm that is bitwise identical however a worker is sharded, so that clipping keeps all workers equal."""
        strategy = self._strategy
        self._gradients.before_exchange(has_gradients, self._gradients.missing())
        norm = self._exchange(has_gradients)
        if self._bounds is not None:
            own = torch.tensor([[self._bound if has_gradients else math.inf]], device="cpu")
            self._bound = float(self._bounds.start(self._bounds.gather, own).take().min())
        if strategy.context.find_unused_parameters:
            self._gradients.drop_zeros()
        return norm

    def _exchange(self, has_gradients: bool) -> Tensor:
        """Replaces the gradients by the mean, and returns its norm. Only a delay without a relay needs no flat copy for that."""
        strategy = self._strategy
        if delays_gradients(strategy) and not strategy.world.part.is_joined:
            norms = []  # the mean is one vector only inside the swap, so a callback takes its norm
            self._swap(has_gradients, lambda mean: norms.append(norm_of_the_mean(strategy, mean)[0]))
            return norms[0]
        vector = torch.zeros_like(strategy.x)
        if has_gradients:
            self._read(vector)
        if self._gradients.weight != 1:
            vector.mul_(self._gradients.weight)
        self._reduce_(vector)
        self._write(vector)
        return norm_of_the_mean(strategy, vector)[0]

    def _swap(self, has_gradients: bool, with_the_mean: Callable[[Tensor], object] = lambda _: None) -> None:
        """Gives the parameters the previous step's mean, in their gradients' own memory."""
        assert isinstance(self._strategy, MayDelayGradients)
        self._gradients.drop_unless(has_gradients)
        params = self._strategy.layout.params
        gradients = [self._gradients.of(param.name) for param in params]
        if self._gradients.weight != 1:
            torch._foreach_mul_(gradients, self._gradients.weight)
        self._strategy.swap_gradients(params, gradients, with_the_mean)

    def _reduce_(self, vector: Tensor) -> None:
        """Lets the strategy overwrite the gradients in ``vector [1, d]`` by the workers' mean."""
        params = self._strategy.layout.params
        gradients = [param.flat(vector) for param in params]
        overwrite(gradients, self._strategy.reduce(params, gradients))

    def _read(self, vector: Tensor) -> None:
        """Copies the parameters' gradients into ``vector [1, d]``."""
        views = dict(self._strategy.layout.named(vector[0]))
        parameters = self._gradients.parameters
        gradients = {name: gradient_as_reals(parameters[name]) for name in views if parameters[name].grad is not None}
        if gradients:
            torch._foreach_copy_([views[name] for name in gradients], list(gradients.values()))

    def _write(self, vector: Tensor) -> None:
        """Makes the entries of ``vector [1, d]`` the parameters' gradients."""
        for name, mean in self._strategy.layout.named(vector[0]):
            parameter = self._gradients.parameters[name]
            parameter.grad = complex_if(parameter, mean.to(as_reals(parameter)))
