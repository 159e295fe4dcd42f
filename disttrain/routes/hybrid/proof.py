"""Proves at the start of a run that our route gives the gradients that FSDP's own all-reduce would.

A route takes the place of a collective whose meaning depends on the program's settings, and on torch's version. We may not know
all of these. So in the first pass, this file notes how FSDP calls its function for the reduction of each sharded module, and
keeps a small sample of a real gradient. Before the first update, it calls that function twice more with the sample, on a stand-in
for the parameter: once with FSDP's own all-reduce, and once as in the run, followed by the route's uncompressed mean.
`../routes/proofs.py` makes the sample, and compares the results.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.routes.fsdp2.inner import FSDPGroup, Reduction, default_reduce_scatter, watching_reductions
from disttrain.routes.gradient_jobs import GradientJobs
from disttrain.routes.hybrid.replicas import ReplicaSwitch
from disttrain.routes.proofs import difference_of, marked_sample, sample_of
from disttrain.strategies.base import Strategy
from disttrain.strategies.delayed import Delayed
from disttrain.strategies.in_groups import InGroups
from disttrain.worlds.shards import COUNTED
from disttrain.worlds.traffic import Traffic, all_reduce_wire_bytes
from disttrain.worlds.world import Lane

DIFFERS = (
    "disttrain's exchange does not give the gradients that FSDP's own all-reduce gives for {module_name}: {what}. No weight "
    "has been changed. Remove what the program changes in FSDP's reduction, or use the strategy ddp, and please report "
    "this with your version of torch, {version}"
)
UNKNOWN = (
    "FSDP reduces gradients in a way that disttrain does not know, so it cannot prove that its exchange gives the same: use the "
    "strategy ddp, or another version of torch than {version}"
)


class _Call(NamedTuple):
    """A ``reduction`` of an FSDP ``group``, without its gradients and partial sums."""

    group: FSDPGroup
    reduction: Reduction
    entries: Tensor
    """Some entries of its first gradient."""
    hook: Any
    """The hook with which the switch has corrected the result, if any."""

    @property
    def settings(self) -> list[Any]:
        given = (*self.reduction.arguments, *self.reduction.options.values())
        return [each for each in given if isinstance(each, int | float | torch.dtype)]


class ReductionProof:
    """Watches the reductions of the ``switch``'s FSDP modules until :meth:`run` has passed, or ``undo`` is closed.

    It counts its few bytes into ``traffic``. It calls none of the program's hooks and collectives, and changes no state.
    """

    def __init__(self, switch: ReplicaSwitch, traffic: Traffic, undo: ExitStack) -> None:
        self.has_passed = False
        self.switch = switch
        self._traffic = traffic
        replicas = switch.mesh.get_group(0)
        COUNTED[replicas] = traffic  # the proof and the route count what FSDP sends for them
        undo.callback(COUNTED.pop, replicas, None)
        self._calls: dict[int, _Call] = {}  # by the number of the parameter group
        self._watching = undo.enter_context(ExitStack())
        for number, group in enumerate(switch.groups):
            undo.enter_context(group.around_reducing(partial(self._post_backward, number)))
        self._has_reduced = False
        shards = [each.sharded for group in switch.groups for each in group.parameters]
        after_each_gradient([shard for shard in shards if shard.requires_grad], self._after_reduction, self._watching)

    def _after_reduction(self, _: Tensor) -> None:
        self._has_reduced |= self.switch.are_apart

    def _post_backward(self, number: int, original: Callable[..., None], /, *arguments: Any) -> None:
        if self.has_passed:  # this wrapper stays, because removing it would also remove those that came later
            original(*arguments)
            return
        with watching_reductions(partial(self._note, number)):
            original(*arguments)

    def _note(self, number: int, reduction: Reduction, gradients: list[Tensor]) -> None:
        group = self.switch.groups[number]
        if number not in self._calls and self.switch.are_apart and group.all_reduces:
            stateless = reduction.with_arguments(partial(_without_state, group))
            self._calls[number] = _Call(group, stateless, sample_of(gradients[0], self._shards), group.all_reduce_hook)

    @property
    def _shards(self) -> int:
        return self.switch.mesh.size(1)

    @torch.no_grad()
    def run(self, strategy: Strategy, lane: Lane | None = None) -> None:
        """Refuses hooks that would see other gradients than under FSDP alone. Until it has passed, it also compares the two ways.

        All processes must call it when FSDP's backward has ended, and all raise the UserError. If a host has not trained yet, the
        comparison is left to the next call. ``lane`` carries the means of a strategy that has no lanes of its own.
        """
        self.switch.refuse_hooks()
        if self.has_passed:
            return
        weight = strategy.context.gradient_weights
        if self._has_reduced and not self._calls:
            raise UserError(UNKNOWN.format(version=torch.__version__))
        calls = self._common_calls()
        for call in calls:
            sample = self._sample(call.entries)
            ours = self._reduced(call, sample, by_fsdp=False)
            _average_plainly_(ours, strategy, lane)
            theirs = self._reduced(call, sample if weight is None else sample * float(weight), by_fsdp=True)
            dtypes = [sample.dtype, ours.dtype, *(each for each in call.settings if isinstance(each, torch.dtype))]
            rounding = max(torch.finfo(dtype).eps for dtype in dtypes)
            what = self._first_of_all(difference_of(ours, theirs, rounding, self._shards))
            if what:
                module_name = call.group.name or "the model"
                raise UserError(DIFFERS.format(module_name=module_name, what=what, version=torch.__version__))
        if calls:
            self.has_passed = True
            self._calls.clear()
            self._watching.close()

    def _common_calls(self) -> list[_Call]:
        """Returns a call for each combination of settings, of the FSDP modules that all hosts have reduced."""
        flags = []
        seen = []
        for number in range(len(self.switch.groups)):
            call = self._calls.get(number)
            is_new = call is not None and call.settings not in seen
            if call is not None and is_new:
                seen.append(call.settings)
            flags.append([call is None, is_new])
        anywhere = self._largest(torch.tensor(flags, dtype=torch.int32, device=self._device)).tolist()
        return [self._calls[number] for number, (is_missing, is_new) in enumerate(anywhere) if is_new and not is_missing]

    @property
    def _device(self) -> torch.device:
        return self.switch.groups[0].device

    def _largest(self, values: Tensor) -> Tensor:
        """Returns the maximum over all processes. It takes the mesh's own groups, because ours are yet to be proven."""
        mesh = self.switch.mesh
        for axis in range(mesh.ndim):
            dist.all_reduce(values, dist.ReduceOp.MAX, group=mesh.get_group(axis))
        self._count(values.nbytes)
        return values

    def _count(self, num_bytes: int) -> None:
        sent = self._shards * num_bytes  # traffic is counted for the worker, whose processes all send
        self._traffic.add(sent, all_reduce_wire_bytes(sent, self.switch.mesh.size(0)))

    def _first_of_all(self, difference: str) -> str:
        """Returns this process's ``difference``, or else a note that another has found one."""
        differs = self._largest(torch.tensor([bool(difference)], dtype=torch.int32, device=self._device)).item()
        return difference or ("another process has found a difference in its shard" if differs else "")

    def _sample(self, entries: Tensor) -> Tensor:
        mesh = self.switch.mesh
        host, shard = mesh.get_coordinate()
        return marked_sample(entries, self._shards, host * self._shards + shard, mesh.size())

    def _reduced(self, call: _Call, sample: Tensor, by_fsdp: bool) -> Tensor:
        """Returns this process's shard of what FSDP makes of ``sample``: with its own all-reduce, or as in the run."""

        def own(argument: Any) -> Any:
            if by_fsdp and argument is self.switch.alone:
                return self.switch.replicas_of(call.group)
            return None if by_fsdp and argument is call.hook else argument

        parameter = call.reduction.parameters[0].stand_in(sample.shape[1])
        in_flight = call.reduction.with_arguments(own).repeat(parameter, sample.clone())
        call.group.synchronize()  # FSDP works on streams of its own
        del in_flight
        if by_fsdp:
            self._count(sample[0].nbytes)
        reduced: Tensor = parameter.sharded.grad
        return reduced.flatten()


def _average_plainly_(gradient: Tensor, strategy: Strategy, lane: Lane | None) -> None:
    """Overwrites a tensor by its uncompressed mean, which takes the way of the strategy's messages between the hosts."""
    sender = strategy
    if isinstance(strategy, Delayed):
        strategy.settle()  # its exchange in flight uses the same lane
        sender = strategy.inner
    if isinstance(sender, InGroups):
        assert sender.group_lanes is not None
        [lane] = sender.group_lanes.across.values()
    assert lane is not None
    weights = strategy.context.gradient_weights
    jobs = GradientJobs(strategy, lane, 1.0 if weights is None else float(weights), is_whole_pass=False)
    jobs.add([None], [gradient])
    jobs.finish().take()


def _without_state(group: FSDPGroup, argument: Any) -> Any:
    """Drops the partial sum of earlier passes, and takes torch's own reduce-scatter in place of one that may keep a state."""
    if argument is group.reduce_scatter:
        return default_reduce_scatter()
    return None if isinstance(argument, Tensor) else argument
