"""Cuts the vectors of a round into the parts that the workers of a host send, and joins the parts of a result.

The workers of a host have the same model, so each sends only one part of it to the other hosts. A real process has one local rank
and L = 1 workers; a simulation has all local ranks and all workers.

`compression/messages/stacks.py` joins the parameters to stacks, and groups these in messages. Every stack is cut into a part for
each local rank, whatever the number of hosts. For example:

    the whole vector        a a a a a a b b c c
    its stacks              [a a a a a a] [b b c c]
    sent by local rank 0    [a a a] [b b]
    sent by local rank 1    [a a a] [c c]
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.messages.by_width import FLAT, Stacking
from disttrain.compression.messages.stacks import Segment, Stack
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.tensors import copy_each_, fresh_empty, joined
from disttrain.worlds.host_world import HostWorld


class SentParts(ABC):
    """Converts between whole vectors and what this process sends of them: all (:class:`Uncut`), or :class:`VectorParts`.

    Attributes:
        layout: the layout of what this process sends.
        of_the_host: the layout of what all processes of its host send together.
    """

    def __init__(self, layout: Layout, of_the_host: Layout | None = None) -> None:
        self.layout = layout
        self.of_the_host = of_the_host or layout

    @abstractmethod
    def own(self, x: Tensor) -> Tensor:
        """Returns what this process sends of its workers' vectors ``[L, d]``."""

    @abstractmethod
    def whole(self, own: Tensor) -> Tensor:
        """The reverse of :meth:`own`, also for the single row of a mean. All workers must call it, in the loop's thread."""

    @abstractmethod
    def add_to(self, x: Tensor, own: Tensor, alpha: float = 1) -> None:
        """Adds ``alpha * self.whole(own)`` to the vectors ``x [L, d]``, without allocating the whole vector."""

    @abstractmethod
    def measure_each(self, measure: Callable[[Tensor], Tensor], own: Tensor) -> Tensor:
        """Applies ``measure``, which returns ``[1, 1]``, to each part of a mean, and gathers the results ``[1, parts]``.

        All workers must call it, in the loop's thread.
        """


class Uncut(SentParts):
    """Every worker sends its whole vector, so nothing is copied or gathered."""

    def own(self, x: Tensor) -> Tensor:
        return x

    def whole(self, own: Tensor) -> Tensor:
        return own

    def add_to(self, x: Tensor, own: Tensor, alpha: float = 1) -> None:
        x.add_(own, alpha=alpha)

    def measure_each(self, measure: Callable[[Tensor], Tensor], own: Tensor) -> Tensor:
        return measure(own)


class _CopyBatch(NamedTuple):
    """Views to write to, and a value for each. They are collected so that a GPU handles all with a few kernels."""

    targets: list[Tensor]
    values: list[Tensor]


class VectorParts(SentParts):
    """Cuts vectors of the layout ``whole``, which are equal inside each host. :class:`SentParts` explains the methods.

    Without a ``stacking``, the parameters are joined and cut regardless of their shapes.
    """

    def __init__(self, whole: Layout, hosts: HostWorld, stacking: Stacking | None = None) -> None:
        self._whole_layout = whole
        self._hosts = hosts
        self._stacking = stacking or Stacking(whole, lambda _: FLAT, hosts.group_size, num_servers=1)
        self._part_params = {param.name: param for param in self._stacking.part_layout.params}
        self._gaps = _gaps_in(whole)  # no part holds them, so whole() fills them with zeros
        super().__init__(self._layout_at(hosts.local_ranks), self._layout_at(range(hosts.group_size)))

    def _layout_at(self, local_ranks: range) -> Layout:
        """Returns the layout of a vector that has the parts of these local ranks, one local rank after another."""
        part = self._stacking.part_layout
        params = [
            ParameterSlice(f"{param.name} at place {local_rank}", param.shape, number * part.d + param.offset)
            for number, local_rank in enumerate(local_ranks)
            for param in part.params
        ]
        return Layout(tuple(params), len(local_ranks) * part.d)

    def own(self, x: Tensor) -> Tensor:
        """Copies this process's parts into a new tensor, with a row for each host."""
        x = self._hosts.of_hosts(x)
        local_ranks = self._hosts.local_ranks
        vectors = self._by_name(x)
        own = x.new_zeros(len(x), len(local_ranks), self._stacking.part_layout.d)
        copies = _CopyBatch(targets=[], values=[])
        for stack in self._stacking.stacks:
            parts = self._stacking.parts(stack)
            own_parts = self._part_of(stack, own)  # [hosts, local ranks, entries of a part]
            if parts.by_columns and parts.rows > 1:  # such a part is not contiguous, so the whole stack is built and cut
                own_parts.copy_(parts.cut(stack.read(vectors))[:, local_ranks.start : local_ranks.stop])
            else:
                for index, local_rank in enumerate(local_ranks):
                    _add_copies_of_part(copies, stack, local_rank, vectors, out=own_parts[:, index])
        copy_each_(copies.targets, copies.values)
        return own.flatten(1)

    def whole(self, own: Tensor) -> Tensor:
        x = fresh_empty(own[:, :1].expand(-1, self._whole_layout.d))  # the view only gives the shape
        if self._gaps:
            torch._foreach_zero_([x[:, gap] for gap in self._gaps])
        for targets, values in self._gathered(own, self._by_name(x)):
            copy_each_(targets, values)
        return self._hosts.of_workers(x)

    def add_to(self, x: Tensor, own: Tensor, alpha: float = 1) -> None:
        for targets, values in self._gathered(own, self._by_name(x)):
            torch._foreach_add_(targets, [self._hosts.of_workers(each).expand(len(x), -1) for each in values], alpha=alpha)

    def measure_each(self, measure: Callable[[Tensor], Tensor], own: Tensor) -> Tensor:
        numbers = [measure(part) for part in own.tensor_split(len(self._hosts.local_ranks), dim=1)]
        (gathered,) = self._hosts.gather_inside([torch.stack(numbers, dim=1)])
        return gathered.flatten(1).to(own.device)

    def _by_name(self, x: Tensor) -> dict[str, Tensor]:
        return {param.name: param.flat(x) for param in self._whole_layout.params}

    def _part_of(self, stack: Stack, by_local_rank: Tensor) -> Tensor:
        """Returns a view of one stack's entries in ``by_local_rank [hosts, local ranks, entries that each sends]``."""
        return self._part_params[stack.name].flat(by_local_rank)

    def _gathered(self, own: Tensor, vectors: Mapping[str, Tensor]) -> Iterator[_CopyBatch]:
        """Gathers the parts inside the host, one message at a time. Yields what each has for the parameters' ``vectors``."""
        by_local_rank = own.unflatten(1, (len(self._hosts.local_ranks), -1))
        messages = self._stacking.messages
        sent = (joined([self._part_of(stack, by_local_rank) for stack in message]) for message in messages)
        for message, received in zip(messages, self._hosts.gather_inside(sent), strict=True):
            yield self._unpack(message, received.to(own.device), vectors)

    def _unpack(self, message: list[Stack], gathered: Tensor, vectors: Mapping[str, Tensor]) -> _CopyBatch:
        """Joins a message's parts ``gathered [hosts, all local ranks, entries]`` to stacks, and splits those into segments."""
        part_sizes = [self._part_params[stack.name].numel for stack in message]
        copies = _CopyBatch(targets=[], values=[])
        for stack, parts in zip(message, torch.split(gathered, part_sizes, dim=-1), strict=True):
            whole_stack = self._stacking.parts(stack).join(parts)
            copies.targets.extend(segment.of(vectors) for segment in stack.segments)
            copies.values.extend(stack.split(whole_stack))
        return copies


def _gaps_in(layout: Layout) -> list[slice]:
    """Returns the padding between a layout's parameters, and after the last."""
    next_offsets = [*(param.offset for param in layout.params[1:]), layout.d]
    gaps = (slice(param.offset + param.numel, stop) for param, stop in zip(layout.params, next_offsets, strict=True))
    return [gap for gap in gaps if gap.start < gap.stop]


def _add_copies_of_part(copies: _CopyBatch, stack: Stack, local_rank: int, vectors: Mapping[str, Tensor], out: Tensor) -> None:
    """Adds the copies that fill ``out [hosts, entries]`` with a local rank's contiguous part, straight from the parameters."""
    part_size = out.shape[1]
    segment_start = -local_rank * part_size  # like `start` and `stop`, it counts from the part's first entry
    for segment in stack.segments:
        start = max(segment_start, 0)
        stop = min(segment_start + segment.numel, part_size)
        if start < stop:
            to_parameter = segment.start - segment_start
            overlap = Segment(segment.param, start + to_parameter, stop + to_parameter)
            copies.targets.append(out[:, start:stop])
            copies.values.append(overlap.of(vectors))
        segment_start += segment.numel
