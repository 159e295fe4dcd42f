"""Lets a worker take its gradient after a trial step, if the mean of gradients comes a step late: see `strategies/delayed.py`.

The common weights, which are equal on all workers, then lack the update of the mean that is still in flight. A trial step is this
worker's guess of that update, from its own gradient.

The weights have the trial step only from a step's first forward pass with gradients until ``optimizer.step()``. So whatever runs
between steps or under ``no_grad``, such as an evaluation or a checkpoint, sees the common model.

The loop may write weights meanwhile, as layers do that normalise them in their forward pass. The delay's first steps show that,
because they have no trial step yet. Such parameters keep their writes, and never get a trial step. A write that first comes later
has gone into weights that differ between the workers, and is refused.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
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


class _WriteMark(NamedTuple):
    address: int
    version: int


class TrialSteps:
    """Hooks into ``module`` until ``undo`` is closed. ``parameters`` returns the trained ones. The loop's thread calls all.

    A step runs ``_apply`` in its first forward pass. The route then calls :meth:`before_step`, :meth:`check_writes`, the
    optimizer, and :meth:`after_step`. `sharded/trial_steps.py` overrides the methods that say where the tensors are.

    Attributes:
        written: the names of the parameters that the loop writes in a step's passes.
    """

    def __init__(self, module: nn.Module, strategy: Strategy, parameters: Callable[[], Named], undo: ExitStack) -> None:
        self._module = module
        self._strategy = strategy
        self._parameters = parameters
        self._undo = undo
        self._common: dict[str, Tensor] = {}  # a copy of the weights without the trial step
        self._is_applied = False
        self._holds_gradients = False  # true during the optimizer's step, which keeps gradients in the trial step's memory
        self._misses = 0  # steps whose passes had no trial step, although the children are watched
        self.watches_children = False
        self.written: set[str] = set()
        self._marks: dict[str, _WriteMark] = {}  # from before the passes of a step without a trial step
        self._changes: tuple[list[str], Tensor] | None = None  # names, and each one's change by the loop; for check_writes()
        self._written_in_place: list[str] = []
        self._are_steps_zero = False  # true in the delay's first steps
        self._watch_passes_of([module])
        take_back = UncopiedHook(lambda *_: self.take_back())  # a forward pass may have had no step
        undo.callback(module.register_state_dict_pre_hook(take_back).remove)  # type: ignore[no-untyped-call]
        undo.callback(module.register_load_state_dict_pre_hook(take_back).remove)  # type: ignore[no-untyped-call]
        undo.callback(self._put_back)

    def _watch_passes_of(self, modules: Iterable[nn.Module]) -> None:
        hook = UncopiedHook(uncompiled(self._before_forward))
        for module in modules:
            self._undo.callback(module.register_forward_pre_hook(hook, prepend=True).remove)  # before FSDP gathers

    def watch_children(self) -> None:
        """Serves a loop that calls the model's parts, as Lightning may. These hooks would break a compiled model's graph."""
        if not self.watches_children:
            self.watches_children = True
            self._watch_passes_of(self._module.children())

    @property
    def _late(self) -> LateGradients:
        """The strategy's ``trial`` step ``[1, d]``, and ``waits_left``: the first steps that remain, which are not delayed."""
        late = late_gradients_of(self._strategy)
        assert late is not None
        return late

    def _weights(self) -> dict[str, Tensor]:
        """Returns the weights that this process holds. Writing to them does not count as a script's write."""
        return {name: as_reals(shard_of(parameter).data) for name, parameter in self._parameters().items()}

    def _steps(self) -> Named:
        """Returns each parameter's trial step, as a view that may be written."""
        return dict(self._strategy.layout.named(self._late.trial[0]))

    def _own_gradients(self) -> Named:
        """Returns views of the same memory as :meth:`_steps`, which holds this worker's gradients during the optimizer's step."""
        return dict(self._strategy.layout.named(self._late.trial[0]))

    def _before_forward(self, *_: Any) -> None:
        if delays_gradients(self._strategy) and torch.is_grad_enabled() and not self._is_applied:
            self._apply()

    def _apply(self) -> None:
        """Keeps a copy of the common weights, and adds the trial step to the module's."""
        steps = self._steps()
        if self._holds_gradients:  # the optimizer's step has failed, and has left gradients in place of the trial step
            torch._foreach_zero_(list(steps.values()))
        weights = {name: weight for name, weight in self._weights().items() if name not in self.written}
        self._common = {name: weight.clone() for name, weight in weights.items()}
        self._is_applied = True
        self._are_steps_zero = bool(self._late.waits_left)
        if self._are_steps_zero:
            self._marks = self._marks_of_writes()
        elif weights:
            torch._foreach_add_(list(weights.values()), [steps[name].to(weight.device) for name, weight in weights.items()])

    def take_back(self) -> None:
        """Gives the module the common weights again. Raises a UserError if that loses a write."""
        if self._is_applied:
            self._put_back()
            self.check_writes()

    def _put_back(self) -> None:
        """Gives the module the common weights again, and does not wait for a GPU."""
        if not self._is_applied:
            return
        self._is_applied = False
        if not self._common:
            return
        weights = self._weights()
        self._changes = list(self._common), self._changes_since_the_trial_step(weights)
        if self._are_steps_zero:
            # Nothing was added, so the loop's writes stay. Addresses are compared now, before the driver resets changed ones.
            marks = self._marks_of_writes()
            self._written_in_place = [name for name in self._common if _is_written_in_place(self._marks[name], marks[name])]
        else:
            torch._foreach_copy_([weights[name] for name in self._common], list(self._common.values()))

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def settle(self) -> None:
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

    # --- writes --------------------------------------------------------------------------------------------------------------

    def _marks_of_writes(self) -> dict[str, _WriteMark]:
        """Returns each parameter's address and version. They show a write that has not changed anything yet, such as a clamp."""
        return {name: _WriteMark(shard_of(p).data_ptr(), p._version) for name, p in self._parameters().items()}

    def _changes_since_the_trial_step(self, weights: Named) -> Tensor:
        """Returns for each parameter with a trial step the sum of its absolute changes."""
        steps = self._steps()
        changes: list[Tensor] = []
        portion = max(LEAST_ENTRIES, self._strategy.layout.numel // PORTIONS)
        for names in in_batches(self._common, lambda name: weights[name].numel(), portion):
            expected = torch._foreach_mul([self._common[name] for name in names], 1)  # copies, in few launches
            if not self._are_steps_zero:
                torch._foreach_add_(expected, [steps[name].to(weights[name].device) for name in names])
            torch._foreach_sub_(expected, [weights[name] for name in names])
            changes += torch._foreach_norm(expected, 1)
            del expected  # before the next ones are made
        return torch.stack(changes)

    def check_writes(self) -> None:
        """Notes the parameters that the last passes have written, or refuses them. It waits for a GPU."""
        if self._changes is None:
            return
        names, changes = self._changes
        self._changes = None
        written = [name for name, change in zip(names, changes.tolist(), strict=True) if change > 0]  # false for NaN
        if written and not self._are_steps_zero:
            raise UserError(WRITTEN_LATE.format(name=written[0]))
        written += self._written_in_place
        self._written_in_place = []
        if written and not self.written and logs_for_host(self._strategy.world):
            others = len(set(written)) - 1
            which = f"{written[0]} and {others} more" if others else written[0]
            logger.warning(WRITTEN_FROM_THE_START.format(names=which))
        self.written.update(written)

    # --- the optimizer's step ------------------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Takes the trial step back, so that the optimizer moves the common weights."""
        self._holds_gradients = True
        if self._is_applied:
            self._put_back()
            return
        self._common = {name: weight.clone() for name, weight in self._weights().items()}
        if all(parameter.grad is None for parameter in self._parameters().values()):
            return
        # There are gradients, but no forward hook has run. So the loop calls parts of the model.
        if self.watches_children:
            self._misses += 1
        self.watch_children()
        if self._misses == 1:
            logger.warning("the loop calls neither the model nor one of its children, so delay=1 makes no trial steps, and "
                           "learns less: call model(...), or set delay=0")  # fmt: skip

    def after_step(self, optimizer: Optimizer, factor: Tensor | float) -> None:
        """Computes the next trial step. ``factor`` would clip this worker's own gradient."""
        common = self._common
        self._common = {}
        if not self._late.waits_left:
            self._write_steps(optimizer, factor, common)
        self._holds_gradients = False

    def _write_steps(self, optimizer: Optimizer, factor: Tensor | float, common: Named) -> None:
        """Turns this worker's own gradients into the next trial step. ``common`` has the weights before the optimizer's step."""
        stepped = {p for member in members_of(optimizer) for group in member.param_groups for p in group["params"]}
        gradients = self._own_gradients()
        steps = self._steps()
        trials = {}
        copies = {}  # of the steps whose parameters are on another device than the strategy's vector
        for name, parameter in self._parameters().items():
            if parameter not in stepped or name in self.written:
                steps[name].zero_()
                continue
            before = common.get(name, as_reals(shard_of(parameter)))  # it may be trained only since this step
            if steps[name].device != before.device:
                copies[name] = steps[name].to(before.device)
            trials[parameter] = TrialTensors(before, gradients[name].to(before.device), factor, copies.get(name, steps[name]))
        for member in members_of(optimizer):
            write_trial_steps(member, trials)
        for name, step in copies.items():
            steps[name].copy_(step)


def _is_written_in_place(before: _WriteMark, now: _WriteMark) -> bool:
    """Returns whether the version has risen at the same address. cuDNN's ``flatten_parameters`` raises it by a mere move."""
    return now.address == before.address and now.version > before.version
