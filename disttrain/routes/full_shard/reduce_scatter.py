"""Replaces the reduce-scatter of one FSDP group. FSDP still divides before and after it, and converts and adds the result."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain.compression.messages.shards import RowOfShards, Shard
from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.core.wrapping import replaced
from disttrain.routes.base import BaselineTraffic
from disttrain.routes.fsdp2.inner import (
    FSDP2,
    FSDPGroup,
    Reduction,
    ShardedParameter,
    default_reduce_scatter,
    is_replaceable,
    watching_reductions,
)
from disttrain.routes.partial_gradients import PartialGradients
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.proof import prove_reduce_scatter, refuse_a_difference
from disttrain.worlds.traffic import all_reduce_wire_bytes, all_to_all_wire_bytes

DIVIDES_DIFFERENTLY = (
    "FSDP divides this pass's gradients in another way than those of the step's earlier passes, whose sums for the other hosts "
    "still wait: call set_gradient_divide_factor before a step's first pass, and give a MixedPrecisionPolicy its reduce_dtype"
)
OWN_COLLECTIVE = (
    "the program gives FSDP its own {collective} ({kind}), and the strategy would replace it: remove that call of "
    "set_custom_{setter}, or use the strategy ddp"
)


class ReduceScatter:
    """Replaces FSDP's object for the reduce-scatter of ``fsdp_group``, until ``undo`` is closed.

    Args:
        names: the name of each of the FSDP group's parameters.
        defers: is called with the FSDP group in each reduction, and returns whether its sums wait for a later pass.
        discards: is shared by all FSDP groups of the model.
        baseline: counts the bytes that FSDP's own reduce-scatter would send.
    """

    def __init__(
        self,
        fsdp_group: FSDPGroup,
        names: Sequence[str],
        exchange: FullShard,
        defers: Callable[[FSDPGroup], bool],
        discards: "Discards",
        baseline: BaselineTraffic,
        undo: ExitStack,
    ) -> None:
        self._exchange = exchange
        self._fsdp_group = fsdp_group
        self._parameters = dict(zip(names, fsdp_group.parameters, strict=True))
        self._names = {parameter: name for name, parameter in self._parameters.items()}
        self._defers = defers
        self._discards = discards
        self._baseline = baseline
        self._present: list[str] = []  # the parameters in FSDP's next buffer, in its order
        self._deferred: set[str] = set()  # those whose sums wait
        self._later_division: object = None  # that of the last pass
        self._first_dtype: torch.dtype | None = None
        self._hooks = ExitStack()  # they last for one reduction
        undo.enter_context(replaced(fsdp_group, "reduce_scatter", self))
        undo.enter_context(fsdp_group.around_reducing(self._post_backward))

    def lacks_sums(self) -> bool:
        """Returns whether any gradient lacks the other hosts' sums, and is not discarded. If sums wait, this reads a GPU."""
        if self._fsdp_group.keeps_partial_sums:  # as on a hybrid mesh with one row
            return bool(self._deferred)
        gradients = [self._parameters[name].sharded.grad for name in self._deferred]
        return any(gradient is not None and bool(shard_of(gradient).any()) for gradient in gradients)

    def _post_backward(self, original: Callable[..., None], /, *arguments: Any) -> None:
        """FSDP calls it for every group in every pass, also for one that the pass has not used."""
        fsdp_group = self._fsdp_group
        refuse_own_collectives(fsdp_group)
        self._discards.before_reducing(self)
        if self._deferred and fsdp_group.reduces and not self._defers(fsdp_group):
            self._give_zeros_to_the_deferred()
        self._present = []
        with watching_reductions(self._note), self._hooks:
            original(*arguments)

    def drop_the_discarded(self, zeroed: Mapping[Tensor, Tensor]) -> None:
        """Drops the sums that wait for gradients which the loop has set to None, or has zeroed by the flags in ``zeroed``."""
        if not self._deferred or self._fsdp_group.keeps_partial_sums:  # torch's zero_grad() does not reach those either
            return
        shards = {name: self._parameters[name].sharded for name in self._deferred}
        dropped = {name for name, shard in shards.items() if shard.grad is None}
        self._exchange.drop_deferred(dropped)
        self._deferred -= dropped
        self._exchange.zero_deferred_where({name: zeroed[shard] for name, shard in shards.items() if shard in zeroed})

    def _after_a_partial_gradient(self, parameter: Tensor) -> None:
        """Runs on FSDP's stream for the results, and waits for the last of the group's."""
        if parameter is self._parameters[self._present[-1]].sharded:
            if self._fsdp_group.device.type == "cuda" and not parameter.is_cuda:  # an older torch still copies it to the CPU
                torch.cuda.current_stream().synchronize()
            self._discards.partial.note(self._parameters[name].sharded for name in self._present)

    def _note(self, reduction: Reduction, _: list[Tensor]) -> None:
        self._present = [self._names[parameter] for parameter in reduction.parameters]

    def _give_zeros_to_the_deferred(self) -> None:
        """Makes FSDP reduce the parameters that only earlier passes have used, because their sums must still arrive."""
        for name in self._deferred:
            parameter = self._parameters[name]
            if not parameter.has_a_gradient:
                parameter.give_a_zero_gradient()

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False) -> None:
        exchange = self._exchange
        factor = factor_of(op, group.size())
        self._prove(input_tensor, group, op, factor)
        self._check_the_later_division(input_tensor, op)
        defers = self._defers(self._fsdp_group)
        self._count(input_tensor, group, defers)
        present = set(self._present)
        names = [name for name, each in self._parameters.items() if each.sharded.requires_grad or name in present]
        # The buffer's dtype may depend on the parameters that a pass has used. A new bucket would lose the sums that wait.
        self._first_dtype = self._first_dtype or input_tensor.dtype
        row = row_of([self._parameters[name] for name in names], names, [self._first_dtype] * len(names), group.size())
        bucket = exchange.gradient_bucket([row] * exchange.hosts.num_hosts, input_tensor)
        exchange.reduce_scatter_(bucket, output_tensor, input_tensor.view(group.size(), -1), factor, self._present, defers)
        self._deferred = self._deferred | present if defers else set()
        if defers:
            self._discards.has_had_sums = True
            shards = [self._parameters[name].sharded for name in self._present]
            after_each_gradient(shards, self._after_a_partial_gradient, self._hooks)
        elif self._discards.has_had_sums:
            self._discards.partial.forget(each.sharded for each in self._parameters.values())

    def _check_the_later_division(self, buffer: Tensor, op: Any) -> None:
        """FSDP divides after a plain sum. Sums that wait get the last pass's division, so that must be their own too."""
        is_divided_in_two_halves = buffer.dtype not in (torch.float32, torch.bfloat16)  # one before the sum, against overflows
        division = (self._fsdp_group.divide_factor, is_divided_in_two_halves) if op == dist.ReduceOp.SUM else None
        if self._deferred and division != self._later_division:
            with ending_with_the_message():
                raise UserError(DIVIDES_DIFFERENTLY)
        self._later_division = division

    def _prove(self, buffer: Tensor, group: Any, op: Any, factor: float) -> None:
        exchange = self._exchange
        entries = sum(self._parameters[name].padded_size.numel() for name in self._present)
        if entries * group.size() != len(buffer):  # this is so in all processes, or FSDP's own collective would fail too
            refuse_a_difference(exchange, "reduce-scatter", FSDP2, "it lays out gradients in a way that disttrain does not know")
        settings = ("reduce-scatter", buffer.dtype, str(getattr(op, "op", op)))
        if settings not in exchange.proven:
            prove_reduce_scatter(exchange, buffer, factor, partial(_by_fsdp, group, op), FSDP2)
            exchange.proven.add(settings)

    def _count(self, buffer: Tensor, group: Any, defers: bool) -> None:
        by_nccl = buffer.is_cuda and "nccl" in dist.get_backend_config(group)
        scatter_bytes = all_to_all_wire_bytes if by_nccl else all_reduce_wire_bytes  # gloo's reduce-scatter is an all-reduce
        self._baseline.num_bytes += scatter_bytes(buffer.nbytes, group.size())
        if not defers:
            self._baseline.cast_bytes += self._exchange.cast_bytes(len(buffer))


class Discards:
    """Applies what the loop has discarded since the last pass to the sums that wait in a model's ``scatters``.

    It looks at all of them at once, because a single FSDP group may have only empty shards in this process.

    Attributes:
        has_had_sums: whether any have waited so far. Until then, there is nothing to look at.
    """

    has_had_sums = False

    def __init__(self) -> None:
        self.scatters: list[ReduceScatter] = []
        self.partial = PartialGradients()
        self._reduced: set[ReduceScatter] | None = None  # since the last look; None if a forward pass has begun since

    def before_forward(self) -> None:
        self._reduced = None

    def before_reducing(self, scatter: ReduceScatter) -> None:
        """Looks once in a backward pass. That is a new one after a forward pass, or if an FSDP group comes again."""
        if self._reduced is None or scatter in self._reduced:
            self._reduced = set()
            if self.has_had_sums:
                self._look()
        self._reduced.add(scatter)

    def lack_sums(self) -> bool:
        return any(scatter.lacks_sums() for scatter in self.scatters)

    @torch.no_grad()
    def _look(self) -> None:
        zeroed = self.partial.find_zeroed()
        for scatter in self.scatters:
            scatter.drop_the_discarded(zeroed)


def _by_fsdp(group: Any, op: Any, output: Tensor, sample: Tensor) -> None:
    default_reduce_scatter()(output_tensor=output, input_tensor=sample, group=group, op=op)


def row_of(
    parameters: Sequence[ShardedParameter], names: Sequence[str], dtypes: Sequence[torch.dtype], num_processes: int
) -> RowOfShards:
    """Describes a row of FSDP's buffer. FSDP pads all shards of a parameter to one shape, and cuts no row of a matrix."""
    sizes = [parameter.padded_size for parameter in parameters]
    shapes = [(num_processes * size[0], *size[1:]) for size in sizes]
    return tuple(Shard(*each) for each in zip(names, shapes, (size.numel() for size in sizes), dtypes, strict=True))


def factor_of(operation: Any, num_processes: int) -> float:
    """Returns the factor by which a reduction multiplies the processes' sum."""
    if operation == dist.ReduceOp.AVG:
        return 1 / num_processes
    if operation == dist.ReduceOp.PREMUL_SUM:
        return float(operation.__getstate__()[1])
    return 1.0  # the proof refuses anything but a sum


def refuse_own_collectives(fsdp_group: FSDPGroup) -> None:
    for name, collective in (("all-gather", fsdp_group.all_gather), ("reduce-scatter", fsdp_group.reduce_scatter)):
        if not is_replaceable(collective):
            kind = type(collective).__name__
            with ending_with_the_message():
                raise UserError(OWN_COLLECTIVE.format(collective=name, kind=kind, setter=name.replace("-", "_")))
