"""Turns each replica of torch's hybrid sharding into a worker, whose gradients a strategy averages in place of FSDP.

A hybrid mesh has a row of processes for each replica. FSDP reduce-scatters a module's gradients along the row, and then
all-reduces them between the rows. Torch's ``set_all_reduce_hook`` cannot replace that all-reduce, because it runs after it. So we
turn the all-reduce off. Replicas are apart while it is off. These of FSDP's settings change a reduction:

=====================================  ========================================================================================
``set_gradient_divide_factor``         makes FSDP add the replicas' gradients. Each replica multiplies its own by their number,
                                       so that a strategy's mean is that sum
``set_force_sum_reduction_for_comms``  only changes where FSDP divides, and needs nothing of us
``reduce_dtype``, a custom             work inside each replica, as before. Between the replicas, the strategy chooses the
reduce-scatter, or its own group       format
``set_requires_gradient_sync``,        work as before: a pass without FSDP's all-reduce has no exchange either
``set_requires_all_reduce``
``set_custom_all_reduce``              may reach the other replicas whatever its group is. It is refused while they are apart
``set_all_reduce_hook``, and hooks     expect the mean of all replicas, which exists only later. They are refused where a
after a shard's gradient               strategy averages gradients
=====================================  ========================================================================================

`proof.py` guards against the settings that are missing here.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn

from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.wrapping import replaced
from disttrain.routes.fsdp2.inner import FSDPGroup, fsdp_groups_of

Hook = Callable[[Tensor], None]
SEES_ONE_HOST = (
    "{hook} would see only its own host's gradients, because the strategy averages them between the hosts after it has run: "
    "move that work after backward, or use the strategy ddp"
)
OWN_ALL_REDUCE = (
    "the program gives FSDP its own all-reduce, and the strategy would replace it: remove that call of set_custom_all_reduce, "
    "or use the strategy ddp with equal batches on all hosts"
)


class _OnlyThisProcess(dist.ProcessGroup):
    """A process group for FSDP's all-reduce that needs no backend. nccl would take GPU memory even for a single rank."""

    def __init__(self) -> None:
        super().__init__(0, 1)  # type: ignore[call-arg, arg-type]

    def allreduce(self, *_: Any, **__: Any) -> Any:
        """Leaves the tensors, which are their own sum and mean. torch takes None for a blocking collective that has ended."""


class ReplicaSwitch:
    """Turns FSDP's all-reduce between the replicas off and on. Closing ``undo`` turns it on.

    To turn it off, FSDP gets a process group with only this process. FSDP also divides by that group's size, so each replica is
    left with its own mean gradient. The settings are read in each reduction, because a program may change them in every step.

    Attributes:
        groups: FSDP's objects for the parameters that it reduces together, on the hybrid mesh.
        alone: the process group of only this process.
        after_all_reduce: for a group, a function that gets the result of FSDP's own all-reduce.
    """

    are_apart = False

    def __init__(self, module: nn.Module, undo: ExitStack) -> None:
        self.alone = _OnlyThisProcess()
        self.groups = [group for group in fsdp_groups_of(module) if group.is_hybrid]
        self.after_all_reduce: dict[FSDPGroup, Hook] = {}
        self._replicas = {group: group.replicas for group in self.groups}
        undo.callback(self.keep_apart, False)
        for group in self.groups:
            undo.enter_context(group.around_reducing(partial(self._post_backward, group)))

    @property
    def mesh(self) -> Any:
        return self.groups[0].mesh

    def replicas_of(self, group: FSDPGroup) -> dist.ProcessGroup:
        """Returns the process group of FSDP's own all-reduce."""
        return self._replicas[group]

    def keep_apart(self, are_apart: bool = True) -> None:
        self.are_apart = are_apart
        for group in self.groups:
            group.replicas = self.alone if are_apart else self.replicas_of(group)

    def _post_backward(self, group: FSDPGroup, original: Callable[..., None], /, *arguments: Any) -> None:
        """Runs FSDP's reduction of a module, with a hook of ours before the program's own."""
        if self.are_apart and group.has_own_all_reduce:
            with ending_with_the_message():
                raise UserError(OWN_ALL_REDUCE)
        ours = self._hook_for(group)
        if ours is None:
            original(*arguments)
            return
        with replaced(group, "all_reduce_hook", partial(_in_turn, ours, group.all_reduce_hook)):
            original(*arguments)

    def _hook_for(self, group: FSDPGroup) -> Hook | None:
        if not self.are_apart:
            return self.after_all_reduce.get(group)
        if group.divide_factor is None:
            return None
        return partial(_multiply_, self.replicas_of(group).size())

    def refuse_hooks(self) -> None:
        """Raises a UserError for a hook of the program that expects the mean of all replicas."""
        for group in self.groups:
            if group.all_reduce_hook is not None:
                raise UserError(SEES_ONE_HOST.format(hook="the hook that the program has given to FSDP's set_all_reduce_hook"))
            for parameter in group.parameters:
                hooks = parameter.sharded._post_accumulate_grad_hooks or {}
                if not all(map(_is_ours, hooks.values())):
                    name = parameter.name
                    raise UserError(SEES_ONE_HOST.format(hook=f"the program's register_post_accumulate_grad_hook on {name}"))


def _in_turn(first: Hook, second: Hook | None, gradients: Tensor) -> None:
    first(gradients)
    if second is not None:
        second(gradients)


def _multiply_(factor: int, gradients: Tensor) -> None:
    gradients.mul_(factor)


def _is_ours(hook: Any) -> bool:
    function = hook.func if isinstance(hook, partial) else hook
    return getattr(function, "__module__", "").startswith("disttrain.")
