"""Runs a strategy inside each ``optimizer.step()``, through torch's own hooks. The optimizer stays the object that the user made.

1. The step pre-hook unscales and clips the gradients, calls the strategy's ``before_step``, and sets the learning rate. It also
   lets the route exchange the gradients, if backward has not.
2. The optimizer steps. A pre-hook cannot cancel that, so it drops the gradients of a step that must change nothing
   (`divergence.py`).
3. The step post-hook calls the strategy's ``after_step``, in which strategies like local SGD exchange. Their
   *round* is the steps between two exchanges.

The driver holds two objects, which are chosen when the strategy is attached. Its ``weights`` know where the parameters lie
(`model_state/weights.py`), and its ``route`` how gradients reach the strategy (`routes/base.py`).

A strategy is ``replicated`` if all workers have equal weights after every step, and ``lockstep`` if no worker gets more than a
round ahead of another.
"""

import math
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.cuda_graphs import refuse_a_captured_step
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.modules import training_mode
from disttrain.core.norms import CLIPPING_EPSILON
from disttrain.core.wrapping import replaced, untraced
from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.divergence import MOST_NON_FINITE, warn_of_non_finite_gradients
from disttrain.driver.model_state.buffer_rounds import BufferRounds, OwnBuffers
from disttrain.driver.model_state.buffers import RunningStatistics
from disttrain.driver.model_state.weights import ModelWeights
from disttrain.driver.optimizers.accumulation import Accumulation
from disttrain.driver.optimizers.learning_rates import WARM_UP_STEPS, LearningRates
from disttrain.driver.optimizers.loss_scaling import LossScaling
from disttrain.driver.optimizers.resetting import OptimizerReset
from disttrain.driver.optimizers.successors import Successors
from disttrain.driver.optimizers.traffic import OptimizerTraffic
from disttrain.driver.status import StatusExchange
from disttrain.driver.step_counts import StepCounts
from disttrain.optim import MatrixOptimizer
from disttrain.optim.base import refuse_closures
from disttrain.optim.several import SeveralOptimizers, members_of
from disttrain.routes.base import Route
from disttrain.routes.ddp.wrapper import Wrapper
from disttrain.strategies.roles import ForwardOnly

attached_optimizers: WeakSet[Optimizer] = WeakSet()
"""The optimizers that a strategy follows now."""


class PassesMissing(UserError):
    """``optimizer.step()`` was called before the last backward pass of the step. ``Run.accumulate()`` catches this."""


class Stepping:
    """Runs a strategy's part of each step of the optimizer that :meth:`register_optimizer` is given.

    All methods run in the loop's thread, most of them inside ``optimizer.step()``. ``wrapper`` is torch's DDP around the module,
    if there is one. Closing ``weights.undo`` removes all hooks, also the route's and the driver's.

    Attributes:
        world: the world for the driver's own exchanges, which do not enter the model.
        earlier_steps: the steps of a run that a script has resumed. ``counts`` lacks them, unless a config's checkpoint has them.
        clip_norm: the norm to which the driver clips a step's gradients, after any exchange; None: it does not.
        gradient_norm: the norm of the last step's gradients, before clipping.
        seconds: the total time in the optimizer's step, without the time spent waiting for other workers.
        passes: the number of backward passes whose gradients a step averages.
        passes_made: the passes of this step before the present one.
        completes: whether the present pass is the step's last.
        accumulates: returns whether more backward passes follow in this step. A Trainer sets it, because it knows that.
        fresh_steps: the steps made so far of a short warm-up. A worker that joins a run sets it to 0, as its optimizer has no
            moments yet.
    """

    optimizer: Optimizer
    merges_in_step: int | None = None
    """The step that ends with the merge, so that a script may save its model right after it, as under DDP."""

    def __init__(self, weights: ModelWeights, route: Route, wrapper: Wrapper | None = None) -> None:
        self.weights = weights
        self.route = route
        self._wrapper = wrapper or Wrapper(weights.module)
        self.strategy = weights.strategy
        self.world = weights.world
        self.counts = StepCounts()
        self.earlier_steps = 0
        self.clip_norm: float | None = None
        self.gradient_norm = float("nan")
        self.seconds = 0.0
        self.passes = 1
        self.passes_made = 0
        self.completes = True
        self.accumulates: Callable[[], bool] = lambda: False
        self.fresh_steps = WARM_UP_STEPS
        self._own_norm: Tensor | None = None  # of this worker's own gradients, where they are exchanged in the step
        self._statistics = RunningStatistics(weights.module)
        self._undo = weights.undo
        self._during_step = self._undo.enter_context(ExitStack())  # is closed after each step of the optimizer
        self._lent_rates = ExitStack()  # gives the optimizer its own rates back, after the strategy's part of the step
        self.scaling = LossScaling(self.strategy, self._undo, route.waits_for_the_step)
        self._step_hooks = self._undo.enter_context(ExitStack())
        self._while_merged = self._undo.enter_context(ExitStack())  # is closed when the workers' models differ again
        self._successors: Successors | None = None
        self._buffers = OwnBuffers(self._wrapper.watch_buffers())
        self._buffer_rounds = self._begin_buffer_rounds()

    def _begin_buffer_rounds(self) -> BufferRounds | None:
        """Returns None if there is nothing to merge. Replicas leave buffers to DDP's broadcast, or alone as FSDP does."""
        strategy = self.strategy
        is_as_in_torch = strategy.replicated and (self._wrapper.shares_buffers or not self.weights.is_whole)
        if is_as_in_torch or not strategy.lockstep or self.world.size == 1 or not self._buffers.rows():
            return None
        return BufferRounds(strategy, self._buffers, self.weights.inside)

    @cached_property
    def balancer(self) -> Balancer:
        """The balancer, which gives slower workers fewer samples or steps."""
        return Balancer(self.strategy, self.counts)

    @cached_property
    def status(self) -> StatusExchange:
        """The exchange of the workers' losses, speeds and stop requests."""
        return StatusExchange(self.strategy, self.balancer)

    @property
    def module(self) -> nn.Module:
        return self.weights.module

    @property
    def model(self) -> nn.Module:
        """The module to call: the user's, or torch's DDP around it."""
        return self._wrapper.model

    @property
    def is_in_join(self) -> bool:
        return self._wrapper.is_in_join

    @property
    def steps_made(self) -> int:
        return self.counts.steps

    @property
    def has_skipped(self) -> bool:
        """Whether this worker has not trained in the present step."""
        return self.balancer.has_skipped

    @property
    def has_even_shares(self) -> bool:
        """Whether all workers train on equally many samples in the next step."""
        return self.balancer.row.is_even

    def own_loss_factor(self, device: torch.device) -> Tensor | None:
        """Returns the factor in this worker's gradients, such as its loss scale, if other workers may have another one."""
        return self.scaling.factor(device) if self.scaling.has_own_factor else None

    @property
    def averages_gradients_in_step(self) -> bool:
        """Whether gradients are exchanged in the optimizer's step. A worker then steps even if it has not trained."""
        return self.route.ends_in_the_step

    def register_optimizer(
        self,
        optimizer: Optimizer,
        multiplier: Callable[[int], float] | None = None,
        clip_norm: float | None = None,
        sees_overflow: bool = True,
        wrappers: Collection[Optimizer] = (),
        may_change: bool = False,
    ) -> None:
        """Lets the strategy take part in every ``optimizer.step()`` from now on.

        Args:
            optimizer: holds parameters of the module; its present learning rates are the schedule's peak.
            multiplier: learning rate as a share of the peak at update t = 0, 1, …; None leaves the rates alone.
            clip_norm: gradients with a larger Euclidean norm are scaled down to it; None disables clipping.
            sees_overflow: makes a GradScaler call ``optimizer.step()`` even after an overflow, so that the step is counted.
                ``attach`` turns it off, because Lightning refuses to clip the gradients of such an optimizer.
            wrappers: optimizers around ``optimizer`` that may keep copies of the weights, as Lookahead does.
            may_change: whether the strategy follows a later optimizer of the module too. Otherwise such a one ends the run.
        """
        self.clip_norm = clip_norm
        if may_change or self.world.has_others:
            change = self._change_optimizer if may_change else None
            self._successors = Successors(self.module, change, lambda: self.route.waits_for_the_step, self._undo)
        self._hook_into(optimizer, multiplier, wrappers)
        self._widen_if_needed(0)
        if sees_overflow:  # a GradScaler then calls every step, puts its scale into `grad_scale`, and leaves overflows to us
            optimizer._step_supports_amp_scaling = True  # type: ignore[attr-defined]
        self.route.bind(self)

    def _change_optimizer(self, optimizer: Optimizer, wrappers: Collection[Optimizer]) -> None:
        """Runs in torch's global step pre-hook. Torch then calls the hooks that the new ``optimizer`` gets here."""
        self.restore_memory()
        self._step_hooks.close()
        with users_mistakes():
            self._hook_into(optimizer, None, wrappers)
        self.route.on_new_optimizer()

    def _hook_into(
        self, optimizer: Optimizer, multiplier: Callable[[int], float] | None, wrappers: Collection[Optimizer]
    ) -> None:
        members = members_of(optimizer)  # several if the loop steps several optimizers, which `optimizer` then stands for
        self.optimizers_traffic = OptimizerTraffic([*members, *wrappers], self.weights)
        for member in members:
            refuse_closures(member)
            if isinstance(member, MatrixOptimizer):
                member.agree(self.strategy.world)
        self._rates = LearningRates(optimizer, multiplier)
        self._has_a_schedule = multiplier is not None
        has_no_rounds = self.strategy.replicated and self.strategy.reduces_gradients
        if not has_no_rounds:  # otherwise the kind of optimizer does not matter to the strategy
            self.strategy.context.note_optimizer(optimizer)
        self.strategy.register_optimizer(optimizer)
        self.optimizer = optimizer
        self._optimizer_reset = OptimizerReset([*members, *wrappers])
        self._accumulation = Accumulation(optimizer)
        self.scaling.optimizers = [optimizer, *wrappers]
        self.weights.register_optimizer(optimizer, wrappers)
        self._register_step_hooks(optimizer, self._step_hooks)
        if self._successors is not None:
            self._successors.note_attached(members)

    def _register_step_hooks(self, optimizer: Optimizer, undo: ExitStack) -> None:
        for member in {optimizer, *members_of(optimizer)}:
            if hasattr(member, "checks_gradients"):  # the driver checks them, and each further check waits for a GPU
                member.checks_gradients = False
                undo.callback(setattr, member, "checks_gradients", True)
            attached_optimizers.add(member)
            undo.callback(attached_optimizers.discard, member)
        if isinstance(optimizer, SeveralOptimizers):
            optimizer.register_hooks(undo, lambda: self.route.waits_for_the_step)
        undo.callback(optimizer.register_step_pre_hook(untraced(self._before_step)).remove)
        undo.callback(optimizer.register_step_post_hook(untraced(self._after_step)).remove)

    @property
    def learning_rate(self) -> Any:
        """The first parameter group's rate, including the schedule's factor; None if the optimizer has no rate."""
        return self._rates.first

    @property
    def local_optimizer(self) -> Optimizer:
        """The optimizer that holds this worker's state: the followed optimizer, or its local part under ZeRO."""
        return getattr(self.optimizer, "members_part", self.optimizer)

    def restore_memory(self, has_ended: bool = False) -> None:
        """Notices what the script has done to the parameters: given them other memory, or loaded other weights."""
        self.route.restore_weights()
        self.weights.restore_memory(has_ended)

    def update_ddp_sync(self) -> None:
        """Turns DDP's gradient sync on or off for the next backward. Call it whenever the strategy's state was changed."""
        self._wrapper.update_sync()

    # --- gradient accumulation ----------------------------------------------------------------------------------------------

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        """Context in which backward accumulates this worker's own gradients without exchanging them."""
        with self._wrapper.accumulating(), self.weights.accumulating():
            yield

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

    # --- before the optimizer's step ----------------------------------------------------------------------------------------

    @torch.no_grad()
    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> Any:
        """Runs as the optimizer's step pre-hook.

        It calls a closure itself, because it needs the gradients now. It then returns new arguments for ``step``, with a closure
        that only returns the loss.
        """
        refuse_a_captured_step("the strategy")
        positional_closure = args[1] if len(args) > 1 else None  # args[0] is the optimizer
        closure = kwargs.get("closure", positional_closure)
        loss = None
        if isinstance(self.strategy, ForwardOnly):
            loss = self._probe(closure)
        elif closure is not None:  # forward and backward are in here, and come before the strategy's exchange
            with torch.enable_grad():
                loss = closure()
        if not self.completes:
            self.passes_made += 1
            self.scaling.forget_the_pass()
            passes = f"training.gradient_accumulation={self.passes}"
            raise PassesMissing(f"{passes}: put forward, backward and optimizer.step() into `with run.accumulate():`")
        self.route.before_step()
        self.weights.begin_step(self.counts.steps)
        self._prepare_step()
        if closure is None:
            return None
        return (optimizer,), kwargs | {"closure": lambda: loss}

    def _probe(self, closure: Callable[[], Tensor] | None) -> Tensor:
        """Lets a strategy without gradients compare losses at nearby weights. Evaluation mode keeps dropout out of them."""
        if closure is None:
            raise UserError("this strategy needs no gradients, but calls the model itself: instead of loss.backward(), call "
                            "loss = optimizer.step(closure), with a function that returns the loss")  # fmt: skip
        self.restore_memory()
        assert isinstance(self.strategy, ForwardOnly)
        with training_mode(self.module, False), self.weights.live():
            return self.strategy.probe(lambda: self.weights.loss_at_the_vector(closure).reshape(1))[0]

    def _prepare_step(self) -> None:
        """Counts the step, unscales and clips the gradients, and sets the rates. Drops the gradients if nothing may move."""
        self.passes_made = 0
        self.hold_gradients(False)
        self.restore_memory()
        self.counts.steps += 1
        traffic = self.strategy.world.traffic
        if traffic.trace is not None:
            traffic.trace.fill("compute", "forward and backward")

        parameters = self._with_gradients()
        has_trained = bool(parameters) or isinstance(self.strategy, ForwardOnly)
        if not self.balancer.open_step(has_gradients=has_trained):  # a slow worker skips this step
            _drop_gradients(parameters)  # zeros that zero_grad() has left would move the optimizer's moments
            parameters = []
        ends_in_the_step = self.route.ends_in_the_step
        with traffic.during("optimizer", "clip"):
            overflow = self._unscale_gradients(parameters)
            if not ends_in_the_step:  # otherwise they are clipped after their exchange, below
                self.gradient_norm = self._clip(parameters, self.weights.norm(_dense_gradients(parameters)), overflow)
        if self.gradient_norm > 0:  # otherwise there was no backward pass
            self._wrapper.check_the_exchange()
        is_finite = math.isfinite(self.gradient_norm)
        if parameters and not ends_in_the_step:
            self._count_step(is_finite)

        with traffic.during("strategy", "before the step"):
            self._widen_if_needed(self.counts.steps)
            if ends_in_the_step:
                is_finite = self._exchange_in_the_step(parameters, overflow)
                parameters = self._with_gradients()
            self.route.check_the_step()
            self._strategy_allows_step = self.weights.before_step(self.counts.steps)

        if self._strategy_allows_step and math.isfinite(self.gradient_norm):
            self._set_rates()
            self._count_update(is_finite)
        else:
            self.counts.consecutive_skips += 1
            _drop_gradients(parameters)  # no optimizer moves a parameter that has no gradient
        self._during_step.enter_context(traffic.during("optimizer", type(self.optimizer).__name__))
        if self.optimizers_traffic.may_send:
            self._during_step.enter_context(self.optimizers_traffic.timing())
        self._step_started_at = self._busy_clock()

    def _with_gradients(self) -> list[Tensor]:
        return [p for group in self.optimizer.param_groups for p in group["params"] if p.grad is not None]

    def _unscale_gradients(self, parameters: list[Tensor]) -> Tensor | float:
        """Divides the gradients by the scaler's factor and by their passes. Returns 0, or infinity after an overflow."""
        overflow: Tensor | float = 0.0
        if self.scaling.scaler is not None or hasattr(self.optimizer, "found_inf"):  # which a scaler sets that we do not know
            gradients: list[Any] = [p.grad for p in parameters]
            overflow = self.scaling.unscale(gradients)
        if self.passes > 1:
            self._accumulation.divide(self.passes)
            self._accumulation.end_step()
        return overflow

    def _clip(self, parameters: list[Tensor], norm: Tensor, overflow: Tensor | float = 0.0) -> float:
        """Clips the gradients, and returns their earlier ``norm``; infinity after an overflow. Reading it waits for a GPU."""
        if self._bound < math.inf:
            nn.utils.clip_grads_with_norm_(parameters, self._bound, norm)
        return float(norm + overflow)

    @property
    def _bound(self) -> float:
        return min(math.inf if self.clip_norm is None else self.clip_norm, self._loops_bound)

    @property
    def _loops_bound(self) -> float:
        """The bound of the loop's own clipping, on which all workers have agreed. An elastic run reads it in the record."""
        return self.route.loops_bound

    def _widen_if_needed(self, step: int) -> None:
        """Lets the strategy take in the parameters that the optimizer has begun to train, such as an unfrozen layer's."""
        if self.weights.widen_if_needed(step):
            self.route.on_new_parameters()

    def _set_rates(self, may_warm_up: bool = True) -> None:
        """Sets the rates for this step. Workers that apply one mean must make the same step, so none has a warm-up of its own."""
        is_common = self.route.ends_in_the_step
        warm_up = 1.0
        if may_warm_up and not is_common and self.fresh_steps < WARM_UP_STEPS and self.gradient_norm > 0:
            self.fresh_steps += 1
            warm_up = self.fresh_steps / WARM_UP_STEPS
        if self._has_a_schedule or warm_up < 1:
            self._rates.set(self.counts.updates, warm_up)
            self._lent_rates.callback(self._rates.give_back)
        if is_common:
            self._lend_common_rates()

    def _lend_common_rates(self) -> None:
        """Does nothing among fixed workers. An elastic run sets the rates that its workers have agreed on, for one step."""

    def _count_update(self, is_own_finite: bool) -> None:
        """Counts a step in which the optimizer moves. The mean can be finite although this worker's own gradients were not."""
        self.counts.updates += 1
        if self.balancer.has_skipped:
            return
        if is_own_finite:
            self.counts.consecutive_skips = 0
        else:
            self.counts.consecutive_skips += 1

    def _busy_clock(self) -> float:
        """Returns seconds on a clock that stops while this worker waits for others, as inside a sharded optimizer."""
        return time.perf_counter() - self.strategy.world.traffic.exposed_seconds

    # --- gradients that are exchanged in the step ---------------------------------------------------------------------------

    def _exchange_in_the_step(self, parameters: list[Tensor], overflow: Tensor | float) -> bool:
        """Gives the parameters the workers' mean, and counts the step. Returns whether this worker's own gradient was finite."""
        self._own_norm = None
        if parameters and not self.route.are_means:
            self._own_norm = self.weights.norm(_dense_gradients(parameters))
        return self._exchange_and_count(bool(parameters), overflow)

    def _exchange_and_count(self, has_gradients: bool, overflow: Tensor | float) -> bool:
        """Exchanges first, and then checks this worker's own gradients, because that check waits for the GPU.

        An elastic run reverses the order, so that it can leave gradients that are not finite out of the mean.
        """
        self._exchange_and_clip(has_gradients)
        return self._count_own_gradients(has_gradients, overflow)

    def _count_own_gradients(self, has_gradients: bool, overflow: Tensor | float) -> bool:
        """Counts the step if this worker has trained in it. Returns whether its own gradients are finite."""
        if not has_gradients:
            return True
        norm = self.gradient_norm if self._own_norm is None else float(self._own_norm + overflow)
        is_finite = math.isfinite(norm)
        self._count_step(is_finite)
        return is_finite

    def _exchange_and_clip(self, has_gradients: bool) -> None:
        """Exchanges the gradients, and clips their mean."""
        self.weights.before_exchange(self.counts.steps)
        norm = self._reduce_gradients(has_gradients)
        self.gradient_norm = self._clip(self._with_gradients(), norm)

    def _reduce_gradients(self, has_gradients: bool) -> Tensor:
        """Replaces the gradients by the workers' mean, and returns its norm."""
        return self.route.exchange(has_gradients)

    # --- after the optimizer's step -----------------------------------------------------------------------------------------

    def _after_step(self, *_: Any) -> None:
        """Runs as the optimizer's step post-hook. Raises a RuntimeError if this worker has diverged."""
        traffic = self.strategy.world.traffic
        self.route.after_step()
        self.seconds += self._busy_clock() - self._step_started_at
        self._during_step.close()
        if self._strategy_allows_step:
            with torch.no_grad(), traffic.during("strategy", "after the step"):
                self._close_step()
        self._lent_rates.close()
        self._end_step()
        self._check_for_divergence()

    def _count_step(self, is_finite: bool) -> None:
        """Records whether a step's gradients were finite. An overflow that a GradScaler explains is no fault."""
        strategy = self.strategy
        is_fault = not (is_finite or self.scaling.explains_overflows or self.scaling.shares_overflows)
        strategy.context.validity.count_step(is_finite, is_fault)  # it keeps the number of faults in a row
        if self._statistics.norms:
            self._statistics.after_step(is_finite, memory=self._steps_to_roll_back)
        is_first_fault = is_fault and strategy.context.validity.faults == 1
        if is_first_fault and strategy.lockstep and self._checks_own_gradients:
            warn_of_non_finite_gradients(strategy, self.counts.steps)

    @property
    def _steps_to_roll_back(self) -> int:
        """The steps by which :meth:`reset_optimizer_state` rolls BatchNorm's statistics back; 0 outside elastic runs."""
        return 0

    @property
    def _checks_own_gradients(self) -> bool:
        """Whether the gradients that are checked for NaN are this worker's or its group's, and not the mean of all."""
        return not self.strategy.replicated

    def _check_for_divergence(self) -> None:
        skips = self.counts.consecutive_skips
        if skips >= MOST_NON_FINITE and not self.scaling.explains_overflows and not self.awaits_recovery():
            reason = f"the gradients have not been finite for {skips} steps, up to step {self.counts.steps}"
            self.strategy.world.give_up(reason)
            raise RuntimeError(f"diverged: {reason}")

    def awaits_recovery(self) -> bool:
        """Returns whether to go on despite non-finite gradients, because a guard will put this site back on the common model.

        Only an elastic run has guards.
        """
        return False

    def own_clipping_factor(self) -> Tensor | float:
        """Returns the factor that would have clipped this worker's own gradients. It does not wait for a GPU."""
        if self._bound == math.inf or self._own_norm is None:
            return 1.0
        return (self._bound / (self._own_norm + CLIPPING_EPSILON)).clamp(max=1.0)

    def _close_step(self) -> None:
        """Runs the strategy's ``after_step``. Now and then, it also checks that replicas are still equal."""
        step = self.counts.steps
        buffers = self._buffer_rounds
        if buffers is not None:
            buffers.after_step(self.earlier_steps + step, self._wrapper.shares_buffers, self.route.before_waiting)
        self.weights.after_step(step, self._advance_strategy)
        if not self.is_in_join and self.weights.checks_drift_in(step):
            self.route.before_waiting()
            self.weights.check_drift(step)
        if self.weights.checks_drift_in(step + 1) or (buffers is not None and buffers.may_wait_in(self.earlier_steps + step + 1)):
            self.route.expect_waiting()

    def _advance_strategy(self) -> None:
        """Calls the strategy's ``after_step``. An elastic run overrides this, to put that off while a round is late."""
        self.strategy.after_step()

    def merges_after(self, step: int) -> bool:
        return self.earlier_steps + step == self.merges_in_step

    def _merge_in_the_step(self) -> None:
        """Is left to the subclass, which knows how a run ends."""

    def _end_step(self) -> None:
        """Merges the workers' models after the last step. Prepares the balancer, the route and DDP for a further one."""
        self._while_merged.close()
        if self.merges_after(self.counts.steps):
            self._merge_in_the_step()
        self.balancer.prepare()
        if self.is_in_join:  # a worker that has ended answers only DDP's collectives, and would not exchange timings
            self.balancer.measures = False
        self.status.after_optimizer_step(self.counts.steps)
        self.route.prepare()
        self.update_ddp_sync()

    # --- steps in which only other workers train ----------------------------------------------------------------------------

    def trains(self, decided: bool | None = None) -> bool:
        """Returns whether this worker trains in the next step. Another process of its shard group may have ``decided`` that."""
        trains = self.balancer.trains() if decided is None else decided
        if not trains:
            self.scaling.prepare_for_a_skip()
        return trains

    @torch.no_grad()
    def skip_update(self) -> None:
        """Skips a step in which only other workers have trained. The strategy and the schedule go on."""
        if isinstance(self.strategy, ForwardOnly):
            with self.weights.live():
                self.strategy.probe(lambda: torch.zeros(1, device="cpu"))  # probing rounds the weights, as on the others
        self.counts.steps += 1
        self.balancer.open_step(has_gradients=False, skips=True)
        ends_in_the_step = self.route.ends_in_the_step
        if ends_in_the_step:
            self._exchange_and_clip(has_gradients=False)
        if self.weights.before_step(self.counts.steps):
            self._set_rates(may_warm_up=False)
            if ends_in_the_step:
                self._step_without_hooks()
            self.counts.updates += 1
            self._close_step()
            self._lent_rates.close()
        self._end_step()

    def _step_without_hooks(self) -> None:
        """Steps the optimizer without its hooks, because the loop does not count this step.

        The caller may be inside such a hook.
        """
        if math.isfinite(self.gradient_norm):
            for member in members_of(self.optimizer):
                with replaced(member, "_optimizer_step_pre_hooks", {}), replaced(member, "_optimizer_step_post_hooks", {}):
                    member.step()
        _drop_gradients(self._with_gradients())


def _keep_gradients(set_to_none: bool = True) -> None:
    """Stands in for ``zero_grad``."""


def _drop_gradients(parameters: list[Tensor]) -> None:
    for parameter in parameters:
        parameter.grad = None


def _dense_gradients(parameters: list[Tensor]) -> list[Tensor]:
    """Returns the gradients of ``parameters``. A sparse gradient is replaced by its values."""
    gradients: list[Any] = [p.grad for p in parameters]
    return [g.coalesce().values() if g.is_sparse else g for g in gradients]
