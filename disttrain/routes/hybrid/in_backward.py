"""Averages the gradients of a process's own shards with its peers in the other hosts, during backward.

FSDP calls a sharded parameter's gradient hooks once it has reduced that gradient inside the host. Those gradients go to the
strategy at once, and the pass ends when their means are in place. So the loop sees what it sees under torch's hybrid sharding.

A pass sends only what it has added to the step's earlier means (`added_gradients.py`). It sends nothing if FSDP reduces nothing,
or if a driver knows that another pass follows.

In a pass, the route runs ``_before_forward``, ``_begin_backward``, ``_after_reduction`` for each parameter, and
``_end_backward``. With a driver, the optimizer's hook then calls ``exchange``.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd import Variable
from torch.compiler import disable as uncompiled
from torch.utils._pytree import tree_leaves

from disttrain.core.cuda_graphs import refuse_a_captured_pass
from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.core.wrapping import UncopiedHook
from disttrain.routes.base import StrategyRoute, TrainingLoop
from disttrain.routes.fsdp2.inner import fsdp_groups_of
from disttrain.routes.gradient_jobs import GradientJobs
from disttrain.routes.hybrid.added_gradients import AddedGradients
from disttrain.routes.hybrid.ended_hosts import Next, agree_on_the_next
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.routes.hybrid.proof import ReductionProof
from disttrain.routes.optimizer_steps import WaitingMeans
from disttrain.routes.partial_gradients import PartialGradients
from disttrain.routes.step_gradients import ShardGradients
from disttrain.strategies.base import Strategy

OUTSIDE_BACKWARD = (
    "FSDP reduces gradients in finalize_backward(), and the strategy can average them only in a backward pass: remove "
    "set_manual_backward_finalization, or use the strategy ddp"
)
REDUCED_AGAIN = (
    "FSDP has reduced {} again after it was sent: let one backward pass follow a step's forward passes, or set delay=1"
)


@dataclass
class _Sending:
    """An exchange under way. It keeps the gradients, which FSDP's other hooks may take from their parameters."""

    jobs: GradientJobs
    gradients: dict[str, Any] = field(default_factory=dict)


class HybridRoute(StrategyRoute):
    """Sends gradients during backward. Its hooks stay until ``undo`` is closed. All processes must make the same passes.

    There is a ``proof`` if the route takes the place of FSDP's own all-reduce.

    On a GPU, the gradient hooks run in a thread of autograd, while the loop's thread waits. There is no lock.
    """

    def __init__(
        self, module: nn.Module, strategy: Strategy, part: OwnShards, proof: ReductionProof | None, undo: ExitStack
    ) -> None:
        super().__init__(strategy, undo)
        self._part = part
        self._proof = proof
        self._parameters = part.model.trained
        self._gradients = ShardGradients(strategy, lambda: part.model.trained)
        self._loop: TrainingLoop | None = None
        # strategy.gradients is the lane of a strategy with its own reduction. It is None if the plain mean will do.
        self._lane = strategy.gradients or strategy.world.lane("gradients", in_step=True)
        self._order = part.layout.params[::-1]  # backward's usual order; it is fixed, because all hosts must send alike
        self._calls = Counter[nn.Module]()  # each FSDP module's forward passes since the last backward
        self._reductions = Counter[str]()  # of each parameter, in this backward pass
        self._sending: _Sending | None = None
        self._in_backward = False
        self._has_grad = False  # whether the outermost forward pass has begun with gradients enabled
        self._may_send = False  # whether this backward pass sends
        self._has_exchanged = False  # whether this step has had an exchange; only a driver knows of steps
        self._was_sent = False  # whether the present gradients have had one
        self._has_unsent = False  # whether FSDP has reduced any gradient since the last exchange
        self._missing_here: list[str] = []  # the parameters that had no gradient in this host before the exchange
        self._waiting = WaitingMeans(undo)
        self._added = AddedGradients()
        self._partial = PartialGradients()  # a Trainer's earlier passes leave such gradients to its callbacks
        fsdp_modules = fsdp_modules_of(module)
        inner = {child for fsdp_module in fsdp_modules for child in fsdp_modules_of(fsdp_module)[1:]}
        self._roots = [fsdp_module for fsdp_module in fsdp_modules if fsdp_module not in inner]
        for fsdp_module in fsdp_modules:
            handle = fsdp_module.register_forward_pre_hook(UncopiedHook(uncompiled(self._before_forward)))
            undo.callback(handle.remove)
        for root in self._roots:
            handle = root.register_forward_hook(UncopiedHook(uncompiled(self._after_forward)))
            undo.callback(handle.remove)
        self._names = {id(parameter): name for name, parameter in self._parameters.items()}
        after_each_gradient(self._parameters.values(), self._after_reduction, undo)
        for group in fsdp_groups_of(module):
            undo.enter_context(group.around_reducing(partial(self._post_backward, [each.sharded for each in group.parameters])))

    def bind(self, loop: TrainingLoop) -> None:
        self._loop = loop

    @property
    def ends_in_the_step(self) -> bool:
        return True

    @property
    def are_means(self) -> bool:
        return self._was_sent and not self._has_unsent

    # --- forward and backward ----------------------------------------------------------------------------------------

    def _before_forward(self, fsdp_module: nn.Module, _: Any) -> None:
        """Counts an FSDP module's forward passes, because FSDP reduces it once for each.

        Reentrant checkpointing runs an FSDP module under ``no_grad``. That pass counts too, if the model was called with
        gradients.
        """
        refuse_a_captured_pass()
        is_recomputing = torch._C._current_graph_task_id() >= 0  # checkpointing repeats forward passes inside backward
        if fsdp_module in self._roots and not is_recomputing:
            self._in_backward = False
            self._has_grad = torch.is_grad_enabled()
        elif is_recomputing and fsdp_module not in self._roots:  # reentrant checkpointing reduces in a backward pass of its own
            self._begin_backward()
        if not self._in_backward and (self._has_grad or torch.is_grad_enabled()):
            self._calls[fsdp_module] += 1

    def _after_forward(self, root: nn.Module, _: Any, output: Any) -> None:
        for leaf in tree_leaves(output):
            if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
                leaf.register_hook(uncompiled(lambda _: self._begin_backward()))  # type: ignore[no-untyped-call]

    def _post_backward(self, parameters: Sequence[Tensor], original: Callable[..., None], /, *arguments: Any) -> None:
        """Runs FSDP's reduction of some ``parameters``."""
        if torch._C._current_graph_task_id() >= 0:  # no output has begun the pass, if the loop calls only parts of the model
            self._begin_backward()
        with self._added.shown(parameters):
            original(*arguments)

    def _begin_backward(self) -> None:
        """Decides whether this pass sends, and what. Only a pass's first call counts."""
        if self._in_backward:
            return
        self._in_backward = True
        self._sending = None
        self._reductions.clear()
        parameters = self._parameters.values()
        if all(p.grad is None for p in parameters):  # the loop may have discarded a pass
            self._was_sent = False
            self._has_unsent = False
        self._check_partial_gradients()
        loop = self._loop
        self._may_send = loop is None or (loop.completes and not loop.accumulates())
        adds_to_means = self._may_send and not self._has_unsent
        self._added = AddedGradients(self._waiting.among(parameters) if adds_to_means else ())
        if self._may_send and loop is not None:
            loop.weights.before_exchange(loop.steps_made + 1)  # the step has not been counted yet
        queue = Variable._execution_engine.queue_callback
        # Queued from a callback, it runs after all that the pass itself will queue, such as FSDP's last reduction.
        queue(lambda: queue(uncompiled(self._end_backward)))

    @torch.no_grad()
    def _after_reduction(self, parameter: Tensor) -> None:
        """Sends the gradients that are complete now, in an order that is the same on all hosts."""
        name = self._names[id(parameter)]
        self._has_unsent = True
        if self._loop is None and torch._C._current_graph_task_id() < 0:
            with ending_with_the_message():
                raise UserError(OUTSIDE_BACKWARD)
        if not (self._in_backward and self._may_send):
            return
        if self._sending is None:
            self._announce()
            self._sending = self._new_sending(self._passes)
        sending = self._sending
        if name in sending.gradients:
            raise UserError(REDUCED_AGAIN.format(name))
        self._reductions[name] += 1
        while self._is_next_complete(sending):
            self._send_the_next(sending)

    @property
    def _passes(self) -> int:
        return 1 if self._loop is None else self._loop.passes

    def _is_next_complete(self, sending: _Sending) -> bool:
        """Returns whether a gradient is left to send, and FSDP has reduced it once for each forward pass of its module."""
        num_sent = len(sending.gradients)
        if num_sent == len(self._order):
            return False
        name = self._order[num_sent].name
        num_calls = self._calls[self._part.fsdp_modules[name]]
        return num_calls > 0 and self._reductions[name] >= num_calls

    @torch.no_grad()
    def _end_backward(self) -> None:
        """Completes the exchange, if this pass has begun one. Missing gradients are noted first, as sending makes them zeros."""
        sending = self._sending
        self._sending = None
        self._in_backward = False
        self._calls.clear()
        if sending is not None:
            # In an unedited program, no call of ours could show a refusal.
            with ending_with_the_message() if self._loop is None else nullcontext():
                self._finish_the_pass(sending)
        self._added.add_up()
        if sending is not None and self._missing_here and not self._drops_zeros_in_the_step:
            self._gradients.drop_zeros()
        if self._has_unsent and self._loop is not None and self._loop.accumulates():
            self._partial.note(self._parameters.values())

    def _finish_the_pass(self, sending: _Sending) -> None:
        self._missing_here = self._gradients.missing()
        self._finish(sending)
        if self._passes > 1:  # the mean over the passes was sent, and the loop expects their sum
            torch._foreach_mul_([gradient.to_local() for gradient in sending.gradients.values()], self._passes)

    @property
    def _drops_zeros_in_the_step(self) -> bool:
        return self._loop is not None and self.strategy.context.find_unused_parameters

    # --- an exchange -------------------------------------------------------------------------------------------------

    def _new_sending(self, passes: int = 1) -> _Sending:
        """Hosts may differ in their number of ``passes``, so each sends its mean, times its weight."""
        return _Sending(GradientJobs(self.strategy, self._lane, self._gradients.weight / passes))

    def _send_the_next(self, sending: _Sending) -> None:
        param = self._order[len(sending.gradients)]
        is_plain_mean = self.strategy.gradients is None  # GradientJobs takes the plain mean of gradients whose param is None
        parameter = self._parameters[param.name]
        with self._added.shown([parameter]):
            sending.jobs.add([None if is_plain_mean else param], [self._gradients.of(param.name)])
            sending.gradients[param.name] = parameter.grad

    def _finish(self, sending: _Sending) -> None:
        """Sends the remaining gradients, and waits until all means are in place."""
        while len(sending.gradients) < len(self._order):
            self._send_the_next(sending)
        sending.jobs.finish().take()
        for name, gradient in sending.gradients.items():
            if self._parameters[name].grad is None:  # only other hosts have used it
                self._parameters[name].grad = gradient
        self._was_sent = True
        self._has_unsent = False
        self._waiting.note_an_exchange()
        if self._proof is not None:
            self._proof.run(self.strategy, self._lane)

    # --- the step ----------------------------------------------------------------------------------------------------

    def exchange(self, has_gradients: bool) -> Tensor:
        assert self._loop is not None
        self._gradients.before_exchange(has_gradients, self._missing_here if self.are_means else self._gradients.missing())
        self._complete_the_exchange(has_gradients)
        norm = self._loop.weights.norm(self._gradients.present())
        if self.strategy.context.find_unused_parameters:
            self._gradients.drop_zeros()
        return norm

    def _complete_the_exchange(self, has_gradients: bool) -> None:
        """Makes the step's exchange, if backward has not."""
        assert self._loop is not None
        self._gradients.drop_unless(has_gradients)  # a worker that has not trained drops its gradients, and sends zeros
        self._check_partial_gradients()
        self._added = AddedGradients()
        has_ended = self._loop.has_skipped  # nobody else skips a step whose gradients are averaged
        if has_ended:  # its last pass may have had no step
            self._has_exchanged = False
            self._was_sent = False
        own = Next.STEP
        if not has_gradients:
            own = Next.STEP_WITHOUT_GRADIENTS if self._has_exchanged else Next.AS_THE_OTHERS
        if not self.are_means:
            self._announce()
            self._finish(self._new_sending())
        if has_ended or self._loop.weights.have_some_ended():
            self._follow_further_passes(own)
        self._has_exchanged = False
        self._was_sent = False

    def check_the_step(self) -> None:
        self._partial.refuse_writes()

    def _check_partial_gradients(self) -> None:
        """Refuses writes since the last pass. Zeros need nothing, because this host keeps no other sums."""
        self._partial.find_zeroed()
        self._partial.forget(self._parameters.values())

    # --- hosts whose loops have ended --------------------------------------------------------------------------------

    def _announce(self) -> None:
        """Runs before each exchange. The other hosts expect only a step's first."""
        if self._loop is None:
            return
        if not self._has_exchanged:
            self._has_exchanged = True
        elif self._loop.weights.have_some_ended():
            agree_on_the_next(self._lane, Next.ADDITION if self._added else Next.WHOLE_SUM)
        else:
            self._loop.weights.before_another_exchange()

    def _follow_further_passes(self, own: Next) -> None:
        """Sends zeros as long as other hosts make passes. A host that has trained only says that it has made its last."""
        while (common := agree_on_the_next(self._lane, own)).sends:
            self._gradients.drop_unless(common is Next.ADDITION)
            self._added = AddedGradients(self._parameters.values())
            self._finish(self._new_sending())
            self._added.add_up()
        self._gradients.drop_unless(common is not Next.STEP_WITHOUT_GRADIENTS)
