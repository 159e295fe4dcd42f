"""Lets the processes of a sharded module use different parameters of an FSDP module, such as experts.

FSDP's reductions match only if each process sends zeros for what it has not used. A parameter that nobody has used would then get
a gradient of zero, and momentum and weight decay would move it on. So a backward pass that reduces ends with an all-reduce of one
byte for each parameter, which says whether any process has used it. Unused parameters keep ``grad=None``, as under FSDP or DDP
alone.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from weakref import WeakSet, ref

import torch
import torch.distributed as dist
from torch import Tensor, nn

from disttrain.core.dtensors import fsdp_modules_of, is_sharded, reshard, shard_of
from disttrain.core.errors import UserError
from disttrain.worlds.shards import COUNTED
from disttrain.worlds.traffic import all_reduce_wire_bytes

SENDS_ZEROS = "set_reduce_scatter_unused_params"
"""The method of FSDP's modules that torch 2.13 has added."""
MIXES_UP_EXPERTS = (
    "sharding needs torch 2.13 or newer, because earlier versions mix up the gradients of parameters that only some processes "
    "use, such as experts: upgrade torch, or train without sharding"
)
_HOOKED = WeakSet[nn.Module]()


def refuse_older_torch(mesh: Any) -> None:
    """Raises a UserError before disttrain shards a model by a torch that cannot send the zeros."""
    from torch.distributed.fsdp import FSDPModule  # takes a second to import

    if mesh.size() > 1 and not hasattr(FSDPModule, SENDS_ZEROS):
        raise UserError(MIXES_UP_EXPERTS)


def reduce_unused_parameters(module: nn.Module) -> None:
    """Installs the hooks, once for each module. Does nothing for a single process.

    A module that the program has sharded by an older torch stays as it is under FSDP alone.
    """
    reshard(module)
    trained: Any = next((p for p in module.parameters() if p.requires_grad and is_sharded(p)), None)
    parts = [part for part in fsdp_modules_of(module) if hasattr(part, SENDS_ZEROS)]
    if trained is None or trained.device_mesh.size() == 1 or module in _HOOKED:
        return
    _HOOKED.add(module)
    uses = _Uses(trained.device_mesh)
    for part in parts:
        part.set_reduce_scatter_unused_params(True, recurse=False)
        hook = partial(uses.before_forward, list(_parameters_of(part)))
        part.register_forward_pre_hook(torch.compiler.disable(hook))


class _Parameter:
    """A sharded parameter. During a pass, FSDP puts the gathered one in its place, and autograd knows only that."""

    def __init__(self, owner: nn.Module, name: str) -> None:
        self._owner = owner
        self._name = name
        self.sharded = getattr(owner, name)
        self.is_used = False
        self._gathered: Tensor | None = None
        # Weak references to the gradient at these two moments, or None.
        self._before_forward: Any = None
        self._after_backward: Any = None

    def watch(self, after_reduction: Callable[["_Parameter"], None]) -> None:
        """Registers the gradient hooks, if they are missing. Call it while the parameter is gathered."""
        gathered = getattr(self._owner, self._name)
        if gathered is not self._gathered and gathered.requires_grad and self.sharded.requires_grad:
            gathered.register_post_accumulate_grad_hook(_weakly(self, lambda parameter: setattr(parameter, "is_used", True)))
            if self._gathered is None:
                self.sharded.register_post_accumulate_grad_hook(_weakly(self, after_reduction))
            self._gathered = gathered

    def note_gradient(self) -> None:
        """Remembers the gradient of earlier passes, to which FSDP adds in place."""
        self._before_forward = self._present_gradient()

    def _present_gradient(self) -> Any:
        return None if self.sharded.grad is None else ref(self.sharded.grad)

    def end_pass(self, is_used_anywhere: bool) -> None:
        """Drops the gradient if no process has used the parameter, unless the gradient is from an earlier pass of the step."""
        # Both are needed: Run.accumulate() may have swapped the gradient for zeros during the forward pass.
        earlier = (self._before_forward, self._after_backward)
        is_from_earlier = any(weak is not None and weak() is self.sharded.grad for weak in earlier)
        if not is_used_anywhere and not is_from_earlier:
            self.sharded.grad = None
        self.is_used = False
        self._after_backward = self._present_gradient()


def _weakly(parameter: _Parameter, act: Callable[[_Parameter], None]) -> Callable[[Tensor], None]:
    """Returns a hook that does not keep the model alive. Python's collector cannot see a cycle through a tensor's hooks."""
    weak = ref(parameter)

    def hook(_: Tensor) -> None:
        alive = weak()
        if alive is not None:
            act(alive)

    return hook


def _parameters_of(part: nn.Module) -> Iterator[_Parameter]:
    """Yields once each parameter that FSDP gathers for ``part`` itself."""
    inner = {parameter for child in fsdp_modules_of(part)[1:] for parameter in child.parameters()}
    for name, parameter in part.named_parameters():
        if is_sharded(parameter) and parameter not in inner:
            owner, _, own_name = name.rpartition(".")
            yield _Parameter(part.get_submodule(owner), own_name)


class _Uses:
    """Collects the parameters that FSDP reduces in a backward pass. All processes have the same, in the same order.

    :meth:`before_forward` is a forward pre-hook, ``_after_reduction`` a gradient hook, and ``_end_pass`` a callback at the end of
    backward. On a GPU, autograd runs the last two in its own thread, while the loop's thread waits. There is no lock.
    """

    def __init__(self, mesh: Any) -> None:
        self._group = mesh.get_group(mesh.ndim - 1)
        self._device = mesh.device_type
        self._reduced: list[_Parameter] = []

    def before_forward(self, parameters: list[_Parameter], *_: Any) -> None:
        for parameter in parameters:
            parameter.watch(self._after_reduction)
            if not self._reduced:  # otherwise backward is computing the FSDP module again
                parameter.note_gradient()

    def _after_reduction(self, parameter: _Parameter) -> None:
        self._reduced.append(parameter)
        try:
            torch.autograd.Variable._execution_engine.queue_callback(self._end_pass)
        except RuntimeError:  # FSDP's finalize_backward() reduces outside a backward pass
            self._end_pass()

    def _end_pass(self) -> None:
        """Drops the gradients that no process has used. It is queued once for each parameter, and the first call does all."""
        reduced = list(dict.fromkeys(self._reduced))  # an FSDP module may be called twice
        self._reduced.clear()
        if reduced:
            for parameter, is_used in zip(reduced, self._used_anywhere(reduced), strict=True):
                parameter.end_pass(is_used)

    def _used_anywhere(self, parameters: list[_Parameter]) -> list[bool]:
        """Returns for each parameter whether any process has used it. A process that has used all does not wait for its GPU."""
        flags = torch.ones(len(parameters), dtype=torch.uint8, device=self._device)
        unused = {index: parameter.sharded.grad for index, parameter in enumerate(parameters) if not parameter.is_used}
        for index, gradient in unused.items():
            # A gradient that is not zero counts as a use too: a fused kernel may have written it without autograd's hooks.
            flags[index] = gradient is not None and shard_of(gradient).any()
        if self._group in COUNTED:
            COUNTED[self._group].add(flags.nbytes, all_reduce_wire_bytes(flags.nbytes, self._group.size()))
        dist.all_reduce(flags, dist.ReduceOp.MAX, group=self._group)
        return flags.bool().tolist() if unused else [True] * len(parameters)
