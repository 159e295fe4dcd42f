"""The driver's state, and its hooks on the model. `stepping.py` adds the hooks on the optimizer.

- DDP's communication hook reduces the gradients while backward runs: see `ddp/hook.py`.
- The flag behind DDP's ``no_sync()`` keeps DDP from sending in steps without such an exchange: see `ddp/switches.py`.
- Under a *delay*, the optimizer steps with the mean of the previous step's gradients. That needs hooks in forward and backward.

The *vector* is the strategy's flat tensor ``[1, d]`` of all trained parameters. A *pass* is one forward and backward.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.parameters import ParameterVector
from disttrain.core.wrapping import replaced
from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.ddp.hook import GradientHook
from disttrain.driver.ddp.switches import DDPSwitches
from disttrain.driver.model_state.buffer_broadcast import BufferWatch
from disttrain.driver.model_state.buffers import RunningStatistics
from disttrain.driver.model_state.in_vector import TrainedWeights
from disttrain.driver.optimizers.accumulation import Accumulation
from disttrain.driver.optimizers.loss_scaling import LossScaling
from disttrain.driver.routes.common_steps import CommonSteps
from disttrain.driver.routes.in_step import StepGradients
from disttrain.driver.routes.late_sending import LateSending
from disttrain.driver.routes.trial_steps import TrialSteps
from disttrain.driver.status import StatusExchange
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import delays_gradients
from disttrain.worlds.drift import STEPS_BETWEEN, Drift, samples_of
from disttrain.worlds.torch_world import TorchWorld


class PassesMissing(UserError):
    """``optimizer.step()`` was called before the last backward pass of the step. ``Run.accumulate()`` catches this."""


@dataclass
class StepCounts:
    """The counters of a worker's steps. The driver and the balancer share one object, so it is restored in place."""

    steps: int = 0
    updates: int = 0
    """Steps in which the optimizer moved; the schedule counts these."""
    consecutive_skips: int = 0
    """Steps in a row whose gradients were not finite. Checkpoints store the field under this name."""

    def restore(self, saved: Mapping[str, int]) -> None:
        vars(self).update(vars(StepCounts(**saved)))


class DriverBase:
    """Connects a module to a strategy whose ``begin`` has run. A sharded module has no ``vector``, and no ``ddp``.

    ``is_our_ddp`` says that the driver, and not the script, has wrapped the module in ``ddp``.

    Attributes:
        world: the world for the driver's own exchanges, which do not enter the model.
        clip_norm: the norm to which the driver clips a step's gradients, after any exchange; None: it does not.
        gradient_norm: the norm of the last step's gradients, before clipping.
        seconds: the total time in the optimizer's step, without the time spent waiting for other workers.
        passes: the number of backward passes whose gradients a step averages.
        passes_made: the passes of this step before the present one.
        completes: whether the present pass is the step's last.
    """

    optimizer: Optimizer
    accumulates: Callable[[], bool] = staticmethod(lambda: False)
    """Returns whether more backward passes follow in this step. A Trainer sets it, because it knows that."""
    _weights_class: type[TrainedWeights] = TrainedWeights
    _accumulation: Accumulation

    def __init__(
        self,
        module: nn.Module,
        strategy: Strategy,
        vector: ParameterVector | None = None,
        ddp: DistributedDataParallel | None = None,
        broadcast_buffers: bool = True,
        is_our_ddp: bool = False,
    ) -> None:
        self.module = module
        self.strategy = strategy
        self.world = strategy.world.side
        self.counts = StepCounts()
        self.gradient_norm = float("nan")
        self.seconds = 0.0
        self.passes = 1
        self.passes_made = 0
        self.completes = True
        self._ddp = ddp
        self._hook: GradientHook | None = None  # None unless gradients are exchanged through DDP
        # These three serve the delay. _follow_the_choice() creates those that are needed.
        self._trials: TrialSteps | None = None
        self._late_sending: LateSending | None = None
        self._common_steps: CommonSteps | None = None
        self._own_norm: Tensor | None = None  # of this worker's own gradients, where they are exchanged in the step
        ignored = () if ddp is None else ddp.parameters_to_ignore
        # Keeps the vector consistent with what a script does to the weights, such as loading them.
        self._weights = None if vector is None else self._weights_class(module, strategy, vector, ignored)
        self.clip_norm: float | None = None
        self._drift: Drift | None = None
        self._statistics = RunningStatistics(module)
        self._ends = ExitStack()  # removes all hooks when the strategy is detached
        self._during_step = ExitStack()  # is closed after each step of the optimizer
        self._ends.callback(self._during_step.close)  # the optimizer's step may have failed
        self.scaling = LossScaling(strategy, self._ends, self._sends_in_the_step)
        self._buffers = BufferWatch.of(module, ignored) if broadcast_buffers else BufferWatch(lambda: {})

        if ddp is not None and strategy.reduces_gradients and not delays_gradients(strategy):
            assert vector is not None
            self._register_gradient_hook(ddp, vector)

        # Replicas that apply the same mean should stay equal, but rounding on unlike processors lets them drift apart.
        are_averaged = self._hook is not None or delays_gradients(strategy)
        if vector is not None and are_averaged and strategy.replicated and strategy.world.size > 1:
            self._drift = Drift(strategy.world, vector.parameters)
        self._next_search = 0  # the first step in which _search_for_a_fault() looks again
        if vector is not None:
            self._ends.enter_context(replaced(strategy.context, "before_undoing_drift", self._search_for_a_fault))

        self._switches: DDPSwitches | None = None
        if ddp is not None:
            self._switches = DDPSwitches(ddp, strategy, self._hook, self._buffers, self._ends)
            self._switches.may_repeat_passes = is_our_ddp
        self.update_ddp_sync()

    def _register_gradient_hook(self, ddp: DistributedDataParallel, vector: ParameterVector) -> None:
        world = self.strategy.world
        assert isinstance(world, TorchWorld)
        skips_buckets = getattr(ddp, "skip_all_reduce_unused_params", False)
        self._hook = GradientHook(self.strategy, vector.parameters, world, self.scaling.own_factor, skips_buckets)
        ddp.register_comm_hook(None, self._hook.reduce)

    @cached_property
    def balancer(self) -> Balancer:
        """The balancer, which gives slower workers fewer samples or steps."""
        return Balancer(self.strategy, self.counts)

    @cached_property
    def status(self) -> StatusExchange:
        """The exchange of the workers' losses, speeds and stop requests."""
        return StatusExchange(self.strategy, self.balancer)

    @property
    def _sends_in_the_step(self) -> bool:
        """Whether gradients, if the strategy exchanges any, leave in ``optimizer.step()`` and not in backward."""
        return delays_gradients(self.strategy)

    @property
    def _gradients(self) -> StepGradients | None:
        """Exchanges the gradients in the optimizer's step, where no DDP hook does: through a hub, or under a delay."""
        if self.strategy.gradients is None or not self._sends_in_the_step or self._weights is None:
            return None
        return StepGradients(self.strategy, self._weights.vector.parameters)

    @property
    def averages_gradients_in_step(self) -> bool:
        """Whether gradients are exchanged in the optimizer's step. A worker then steps even if it has not trained."""
        return self._gradients is not None

    @property
    def sends_in_backward(self) -> bool:
        """Whether backward usually makes the exchange of :attr:`_gradients`, and the step only completes it, as under FSDP."""
        return False

    @property
    def model(self) -> nn.Module:
        """The module to call: the user's, or torch's DDP around it where gradients are exchanged."""
        return self.module if self._ddp is None else self._ddp

    # --- what differs if the parameters are sharded ------------------------------------------------------------------------

    def accumulating(self) -> AbstractContextManager[None]:
        """Context in which backward accumulates this worker's own gradients without exchanging them."""
        return nullcontext() if self._ddp is None else self._ddp.no_sync()

    def live(self) -> AbstractContextManager[None]:
        """Context in which the strategy's vector is up to date with the parameters. Its changes reach them at the end."""
        return nullcontext() if self._weights is None else self._weights.vector.live()

    def norm(self, gradients: list[Tensor]) -> Tensor:
        """Returns the Euclidean norm of the whole model's gradients; ``gradients`` are this worker's."""
        return nn.utils.get_total_norm(gradients)

    # --- the weights, and DDP -----------------------------------------------------------------------------------------------

    def reclaim(self, has_ended: bool = False) -> None:
        """Notices what the script has done to the parameters: given them other memory, or loaded other weights."""
        self._take_back_the_trial_step()
        if self._weights is not None:
            self._weights.reclaim(has_ended)

    def update_ddp_sync(self) -> None:
        """Turns DDP's gradient sync on or off for the next backward. Call it whenever the strategy's state was changed."""
        if self._switches is not None:
            self._switches.update_ddp_sync()

    def _search_for_a_fault(self) -> None:
        """Warns once if replicas differ by more than rounding. A strategy calls it before it makes them equal again.

        Replicas on unlike processors differ all the time, so a search that finds nothing pauses for ``STEPS_BETWEEN`` steps.
        """
        if self._weights is None or self.counts.steps < self._next_search:
            return
        named = self._weights.vector.parameters
        when = f"after {self.counts.steps} steps"
        has_warned = Drift(self.strategy.world, named).warn_of_a_fault(when, named, samples_of(named), self.optimizer)
        self._next_search = sys.maxsize if has_warned else self.counts.steps + STEPS_BETWEEN

    def _is_in_join(self) -> bool:
        """Whether DDP's ``join()`` is in use, or has been. Workers then count different steps."""
        return self._ddp is not None and bool(self._ddp._join_config.enable)

    def _moving(self) -> AbstractContextManager[None]:
        """Context in which the strategy may move the parameters."""
        return self.live() if self._weights is None else self._weights.moving()

    def _follow_the_vector(self, vector: ParameterVector) -> None:
        """Updates what depends on the vector's layout, after more parameters have entered it."""
        if self._hook is not None:
            self._hook.lay_out(vector.parameters)
        if self._drift is not None:
            self._drift.follow(vector.parameters)

    # --- gradient accumulation ----------------------------------------------------------------------------------------------

    @contextmanager
    def one_pass(self, passes: int) -> Iterator[bool]:
        """Context for one of a step's ``passes``. Yields whether it is the last.

        In an earlier pass, ``optimizer.step()`` raises :class:`PassesMissing`, which ends the context without an error.
        """
        self.completes = self.passes_made == passes - 1
        self.hold_gradients(self.passes_made > 0)
        try:
            with ExitStack() as stack:
                if not self.completes:
                    stack.enter_context(suppress(PassesMissing))
                    stack.enter_context(self.accumulating())
                stack.enter_context(self._accumulation.one_pass(self.passes, self.completes))
                yield self.completes
        finally:
            self.hold_gradients(False)
            self.completes = self.passes == 1  # outside this context, only a step of one pass is complete

    def begin_the_step_again(self) -> None:
        """Forgets the passes so far. The caller drops their gradients."""
        self.passes_made = 0
        self._accumulation.end_step()

    def hold_gradients(self, hold: bool) -> None:
        """Disables or restores ``zero_grad()``.

        Many loops call it before each backward, which would drop a step's earlier passes.
        """
        for owner in (self.optimizer, self.module, self.model):
            if hold:
                vars(owner)["zero_grad"] = _keep_gradients  # an instance's attribute hides its class's method
            elif vars(owner).get("zero_grad") is _keep_gradients:
                del vars(owner)["zero_grad"]

    # --- the delay ----------------------------------------------------------------------------------------------------------

    def _follow_the_choice(self) -> None:
        """Adds the delay's hooks if the strategy has a delay by now. The strategy ``auto`` may choose one after any step."""
        if self._trials is None and delays_gradients(self.strategy):
            self._trials = self._new_trial_steps()
            if self.strategy.gradients is not None and self.strategy.gradients.runs_at_once:  # a lane of nccl
                self._late_sending = self._new_late_sending()
        world = self.strategy.world
        loop_may_omit_steps = self._trials is not None and world.size > 1 and not self.strategy.context.knows_the_loop
        if loop_may_omit_steps and self._common_steps is None:
            trained = [p for group in self.optimizer.param_groups for p in group["params"] if p.requires_grad]
            self._common_steps = CommonSteps(world, self.module, trained, lambda: self.completes, self._ends)

    def _new_late_sending(self) -> LateSending:
        assert self._weights is not None
        trained = [p for p in self._weights.vector.parameters.values() if p.requires_grad]
        return LateSending(self.strategy, [self.module], trained, self._ends)

    def _new_trial_steps(self) -> TrialSteps:
        weights = self._weights
        assert weights is not None
        return TrialSteps(self.module, self.strategy, lambda: weights.vector.parameters, self._ends)

    def _take_back_the_trial_step(self) -> None:
        """Undoes the trial step (`optimizers/trial_steps.py`), in case no ``optimizer.step()`` has followed a forward pass."""
        if self._trials is not None:
            self._trials.take_back()


def _keep_gradients(set_to_none: bool = True) -> None:
    """Stands in for ``zero_grad``."""
