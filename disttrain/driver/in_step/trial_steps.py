"""Lets a worker compute its gradient after a trial step, if the mean of gradients comes a step late: see `strategies/delayed.py`.

The common weights, which are equal on all workers, then lack the update of the mean that is still in flight. The trial step is
this worker's guess of that update, from its own gradient. One buffer of the strategy holds the two in turn::

    when                            the module's weights    the buffer
    between steps                   common                  trial step
    from the first forward pass     common + trial step     trial step
    in optimizer.step()             common                  this worker's gradients, which become the next trial step

Only a forward pass with gradients adds the trial step. So whatever runs between steps or under ``no_grad``, such as an evaluation
or a checkpoint, sees the common model.

The loop may write weights in a step's passes, as layers do that normalise them in their forward pass. The delay's first steps
show that, because they have no trial step yet. Such parameters keep their writes, and never get a trial step. A write that first
comes later has gone into weights that differ between the workers, and is refused.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.compiler import disable as uncompiled
from torch.optim import Optimizer

from disttrain.core.batching import in_batches
from disttrain.core.complex_pairs import as_reals
from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.wrapping import UncopiedHook
from disttrain.optim.several import members_of
from disttrain.optim.trial_steps import TrialTensors, write_trial_steps
from disttrain.strategies.base import Strategy
from disttrain.strategies.delayed import LEAST_ENTRIES, PORTIONS
from disttrain.strategies.roles import LateGradients, delays_gradients, late_gradients_of
from disttrain.worlds.same_start import logs_for_host

Named = Mapping[str, Tensor]

WRITTEN_FROM_THE_START = (
    "the loop writes {names} between a step's first forward pass and optimizer.step(). To keep that, delay=1 makes no trial "
    "steps there, and may learn less: write weights after optimizer.step(), or set delay=0"
)
WRITTEN_LATE = (
    "the loop has written {name} between a step's first forward pass and optimizer.step(). With the delay, the weights then have "
    "each worker's own trial step, so the workers could not agree on the result: write weights after optimizer.step(), or use "
    "a strategy without the delay, such as quantized. A validation counts as such a pass, unless it runs under torch.no_grad()"
)


class _BufferContent(Enum):
    TRIAL_STEP = auto()
    OWN_GRADIENTS = auto()


class _Version(NamedTuple):
    """A parameter's address and version counter. They show a write that has not changed any value yet, such as a clamp."""

    address: int
    counter: int

    def was_written_since(self, before: "_Version") -> bool:
        """Returns whether the counter has risen at the same address. cuDNN's ``flatten_parameters`` raises it by a mere move."""
        return self.address == before.address and self.counter > before.counter


class _Passes(NamedTuple):
    """A step's forward and backward passes, once they have begun.

    Attributes:
        has_trial_step: False in the delay's first steps.
        versions: each parameter's version before the passes; empty if they have a trial step.
    """

    has_trial_step: bool
    versions: Mapping[str, _Version]


class _Writes(NamedTuple):
    """The loop's writes in a step's passes. Nobody has read ``changes`` yet, because that would wait for a GPU.

    Attributes:
        changes: for each of the ``names``, the sum of the absolute changes that the trial step does not explain.
        by_version: the names of the parameters whose version shows a write.
    """

    had_trial_step: bool
    names: list[str]
    changes: Tensor
    by_version: list[str]


class TrialSteps:
    """Hooks into ``module`` until ``undo`` is closed. ``parameters`` returns the trained ones. The loop's thread calls all.

    A step runs ``_begin_passes`` in its first forward pass. The route then calls :meth:`before_step`, :meth:`check_writes`, the
    optimizer, and :meth:`after_step`. `sharded/trial_steps.py` overrides the methods that say where the tensors are.

    Attributes:
        written: the names of the parameters that the loop writes in a step's passes.
        watches_children: whether the module's children have the forward hook too.
    """

    def __init__(self, module: nn.Module, strategy: Strategy, parameters: Callable[[], Named], undo: ExitStack) -> None:
        self._module = module
        self._strategy = strategy
        self._parameters = parameters
        self._undo = undo
        self.written: set[str] = set()
        self.watches_children = False
        self._num_unseen_passes = 0  # steps with gradients that no hook has seen, although the children are watched
        # These four change in every step.
        self._buffer_content = _BufferContent.TRIAL_STEP
        self._passes: _Passes | None = None
        self._common: dict[str, Tensor] = {}  # a copy of the common weights, from the first pass until after the step
        self._unchecked: _Writes | None = None

        self._watch_passes_of([module])
        restore_weights = UncopiedHook(lambda *_: self.restore_weights())  # a forward pass may have had no step
        undo.callback(module.register_state_dict_pre_hook(restore_weights).remove)  # type: ignore[no-untyped-call]
        undo.callback(module.register_load_state_dict_pre_hook(restore_weights).remove)  # type: ignore[no-untyped-call]
        undo.callback(self._end_passes)

    def _watch_passes_of(self, modules: Iterable[nn.Module]) -> None:
        hook = UncopiedHook(uncompiled(self._before_forward))
        for module in modules:
            self._undo.callback(module.register_forward_pre_hook(hook, prepend=True).remove)  # before FSDP gathers

    def watch_children(self) -> None:
        """Serves a loop that calls the model's parts, as Lightning may. These hooks would break a compiled model's graph."""
        if not self.watches_children:
            self.watches_children = True
            self._watch_passes_of(self._module.children())

    # --- where the tensors are -----------------------------------------------------------------------------------------------

    @property
    def _late(self) -> LateGradients:
        """The strategy's buffer ``trial [1, d]``, and ``waits_left``: the first steps that remain, which are not delayed."""
        late = late_gradients_of(self._strategy)
        assert late is not None
        return late

    def _weights(self) -> dict[str, Tensor]:
        """Returns the weights that this process holds. Writing to them does not count as a script's write."""
        return {name: as_reals(shard_of(parameter).data) for name, parameter in self._parameters().items()}

    def _buffer(self) -> Named:
        """Returns each parameter's view of the buffer. ``_buffer_content`` says what it holds."""
        return dict(self._strategy.layout.named(self._late.trial[0]))

    def _versions(self) -> dict[str, _Version]:
        return {name: _Version(shard_of(p).data_ptr(), p._version) for name, p in self._parameters().items()}

    # --- the passes ----------------------------------------------------------------------------------------------------------

    def _before_forward(self, *_: Any) -> None:
        if delays_gradients(self._strategy) and torch.is_grad_enabled() and self._passes is None:
            self._begin_passes()

    def _begin_passes(self) -> None:
        """Keeps a copy of the common weights, and adds the trial step to the module's."""
        steps = self._buffer()
        if self._buffer_content is _BufferContent.OWN_GRADIENTS:  # the optimizer's step has failed, so there is no trial step
            torch._foreach_zero_(list(steps.values()))
        weights = {name: weight for name, weight in self._weights().items() if name not in self.written}
        self._common = {name: weight.clone() for name, weight in weights.items()}
        if self._late.waits_left:
            self._passes = _Passes(has_trial_step=False, versions=self._versions())
            return
        self._passes = _Passes(has_trial_step=True, versions={})
        if weights:
            torch._foreach_add_(list(weights.values()), [steps[name].to(weight.device) for name, weight in weights.items()])

    def restore_weights(self) -> None:
        """Gives the module the common weights again. Raises a UserError if that loses a write."""
        if self._passes is not None:
            self._end_passes()
            self.check_writes()

    def _end_passes(self) -> None:
        """Gives the module the common weights again, and notes the loop's writes. It does not wait for a GPU."""
        passes = self._passes
        self._passes = None
        if passes is None or not self._common:
            return
        weights = self._weights()
        names = list(self._common)
        changes = self._unexplained_changes(weights, passes.has_trial_step)
        by_version = []
        if passes.has_trial_step:
            torch._foreach_copy_([weights[name] for name in names], list(self._common.values()))
        else:
            # Nothing was added, so the loop's writes stay. Addresses are compared now, before the driver resets changed ones.
            versions = self._versions()
            by_version = [name for name in names if versions[name].was_written_since(passes.versions[name])]
        self._unchecked = _Writes(passes.has_trial_step, names, changes, by_version)

    # --- the loop's writes ---------------------------------------------------------------------------------------------------

    def _unexplained_changes(self, weights: Named, has_trial_step: bool) -> Tensor:
        """Returns for each parameter in ``_common`` the L1 distance of its ``weights`` from those that the passes began with."""
        steps = self._buffer()
        changes: list[Tensor] = []
        portion = max(LEAST_ENTRIES, self._strategy.layout.numel // PORTIONS)
        for names in in_batches(self._common, lambda name: weights[name].numel(), portion):
            expected = torch._foreach_mul([self._common[name] for name in names], 1)  # copies, in few launches
            if has_trial_step:
                torch._foreach_add_(expected, [steps[name].to(weights[name].device) for name in names])
            torch._foreach_sub_(expected, [weights[name] for name in names])
            changes += torch._foreach_norm(expected, 1)
            del expected  # before the next ones are made
        return torch.stack(changes)

    def check_writes(self) -> None:
        """Notes the parameters that the last passes have written, or refuses them. It waits for a GPU."""
        writes = self._unchecked
        if writes is None:
            return
        self._unchecked = None
        changes = zip(writes.names, writes.changes.tolist(), strict=True)
        written = [name for name, change in changes if change > 0]  # false for NaN
        if written and writes.had_trial_step:
            raise UserError(WRITTEN_LATE.format(name=written[0]))
        written += writes.by_version
        if written and not self.written and logs_for_host(self._strategy.world):
            others = len(set(written)) - 1
            which = f"{written[0]} and {others} more" if others else written[0]
            logger.warning(WRITTEN_FROM_THE_START.format(names=which))
        self.written.update(written)

    # --- the optimizer's step ------------------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Takes the trial step back, so that the optimizer moves the common weights. The strategy then fills the buffer."""
        self._buffer_content = _BufferContent.OWN_GRADIENTS
        if self._passes is not None:
            self._end_passes()
            return
        self._common = {name: weight.clone() for name, weight in self._weights().items()}
        if any(parameter.grad is not None for parameter in self._parameters().values()):
            self._note_unseen_passes()

    def _note_unseen_passes(self) -> None:
        """Runs if there are gradients, but no forward hook has run. So the loop calls parts of the model."""
        if self.watches_children:
            self._num_unseen_passes += 1
        self.watch_children()
        if self._num_unseen_passes == 1:
            logger.warning("the loop calls neither the model nor one of its children, so delay=1 makes no trial steps, and "
                           "learns less: call model(...), or set delay=0")  # fmt: skip

    def after_step(self, optimizer: Optimizer, factor: Tensor | float) -> None:
        """Computes the next trial step. ``factor`` would clip this worker's own gradient."""
        common = self._common
        self._common = {}
        if not self._late.waits_left:
            self._write_trial_step(optimizer, factor, common)
        self._buffer_content = _BufferContent.TRIAL_STEP

    def _write_trial_step(self, optimizer: Optimizer, factor: Tensor | float, common: Named) -> None:
        """Turns the gradients in the buffer into the next trial step. ``common`` has the weights before the optimizer's step."""
        stepped = {p for member in members_of(optimizer) for group in member.param_groups for p in group["params"]}
        buffer = self._buffer()
        trials = {}
        copies = {}  # of the views whose parameters are on another device than the strategy's vector
        for name, parameter in self._parameters().items():
            view = buffer[name]
            if parameter not in stepped or name in self.written:
                view.zero_()
                continue
            before = common.get(name, as_reals(shard_of(parameter)))  # it may be trained only since this step
            if view.device != before.device:
                view = view.to(before.device)
                copies[name] = view
            trials[parameter] = TrialTensors(before, gradient=view, factor=factor, step=view)
        for member in members_of(optimizer):
            write_trial_steps(member, trials)
        for name, step in copies.items():
            buffer[name].copy_(step)

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Moves the trial step into the strategy's state. Here it is there already."""

    def state(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        if self.watches_children:
            state["trials_in_children"] = True
        if self.written:
            state["written_in_passes"] = sorted(self.written)
        return state

    def restore(self, saved: dict[str, Any]) -> None:
        if saved.get("trials_in_children"):
            self.watch_children()
        self.written = set(saved.get("written_in_passes", ()))
