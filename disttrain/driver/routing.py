"""Gives a whole model DDP's route, or one that ends in the optimizer's step. It puts the model into DDP if that is needed.

`sharded/routing.py` does the same for a sharded model.
"""

from contextlib import ExitStack

from torch.nn.parallel import DistributedDataParallel

from disttrain.driver.in_step.chosen import ChosenRoute
from disttrain.driver.in_step.delayed import DelayedRoute
from disttrain.driver.in_step.route import StepRoute
from disttrain.driver.in_step.trial_steps import TrialSteps
from disttrain.driver.model_state.bucket_strides import agree_on_strides
from disttrain.driver.model_state.whole import WholeWeights
from disttrain.routes.base import Route, RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.ddp.route import DDPRoute, check_for_gradients
from disttrain.routes.ddp.wrapper import DDPWrapper, Wrapper, check_own_hook, in_ddp
from disttrain.routes.step_gradients import StepGradients
from disttrain.strategies.roles import DelegatesGradients, delays_gradients
from disttrain.worlds.torch_world import TorchWorld
from disttrain.worlds.world import World


def route_for_a_whole_model(
    weights: WholeWeights, world: World, ddp: DistributedDataParallel | None, are_alike: bool
) -> tuple[Route, Wrapper]:
    """Returns the route, and the wrapper of the module. All workers must call it.

    ``ddp`` is the script's own, and ``are_alike`` says that the workers' modules are known to have the same strides.
    """
    strategy = weights.strategy
    check_for_gradients(weights.module, ddp, strategy)
    if ddp is not None:
        check_own_hook(ddp, strategy)
    sends_in_backward = strategy.reduces_gradients and not delays_gradients(strategy) and not world.elastic
    if sends_in_backward and isinstance(world, TorchWorld):
        agree_on_strides(weights, world, ddp, are_alike)
        model = in_ddp(weights.module, strategy, world) if ddp is None else ddp
        hook = route_for(model, RouteSetup.of(strategy))
        assert isinstance(hook, DDPRoute)
        weights.undo.callback(hook.close)
        model.register_comm_hook(None, hook.reduce)
        route = _with_the_choice_of_a_delay(hook, weights)
        return route, DDPWrapper(model, strategy, weights.undo_conversions, weights.undo, hook, is_ours=ddp is None)
    wrapper = Wrapper(weights.module) if ddp is None else DDPWrapper(ddp, strategy, weights.undo_conversions, weights.undo)
    if delays_gradients(strategy):
        return _delayed_route(weights, weights.undo), wrapper
    if world.elastic and strategy.gradients is not None:
        return StepRoute(strategy, StepGradients(strategy, lambda: weights.parameters)), wrapper
    return Route(strategy.world), wrapper


def _with_the_choice_of_a_delay(usual: Route, weights: WholeWeights) -> Route:
    strategy = weights.strategy
    if not isinstance(strategy, DelegatesGradients):
        return usual
    return ChosenRoute(
        usual,
        choice=lambda: strategy if delays_gradients(strategy) else None,
        build=lambda _, undo: _delayed_route(weights, undo),
        undo=weights.undo,
    )


def _delayed_route(weights: WholeWeights, undo: ExitStack) -> DelayedRoute:
    strategy = weights.strategy
    in_step = StepRoute(strategy, StepGradients(strategy, lambda: weights.parameters))
    trials = TrialSteps(weights.module, strategy, lambda: weights.parameters, undo)
    return DelayedRoute(strategy, in_step, trials, [weights.module], list(weights.parameters.values()), undo)
