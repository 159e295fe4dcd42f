"""Moves the states of error feedback from one layout into another, entry by entry.

A checkpoint of an earlier release, or of another compressor, has its states in other stacks than the resumed run. They are
restored as they were saved, and moved before the first step. A process then owns other entries than before, so this
communicates: inside each group, and between the groups for the server errors. All processes must take part.

An error in four bits is rounded once more. The limits of `compression/feedback/spikes.py` belong to whole stacks, and begin anew.
"""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.feedback.compact_error import COMPACT_KINDS, COMPACT_SERVER_ERROR, add_error_, store_error_
from disttrain.compression.means.compressed_mean import CompressedMean
from disttrain.compression.means.grouped_mean import GroupedMean
from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.compression.messages.by_width import Stacking
from disttrain.compression.messages.plan import MessagePlan
from disttrain.compression.messages.stacks import Stack
from disttrain.core.parameters import ParameterSlice
from disttrain.worlds.group_lanes import GroupLanes

SERVERS_KINDS = (SERVER_ERROR, COMPACT_SERVER_ERROR)


class LaidOutStates(NamedTuple):
    """The ``means`` that have the states of this process's parts of a ``plan``, by local rank."""

    plan: MessagePlan
    means: Mapping[int, CompressedMean]
    params: Mapping[str, ParameterSlice]
    group_lanes: GroupLanes

    @classmethod
    def of(cls, mean: CompressedMean | GroupedMean, group_lanes: GroupLanes) -> "LaidOutStates":
        if isinstance(mean, GroupedMean):
            return cls(mean.plan, mean.means, {param.name: param for param in mean.plan.part_layout.params}, group_lanes)
        each_alone = Stacking(mean.layout, lambda _: None, num_parts=1, num_servers=1)
        return cls(each_alone, {0: mean}, {param.name: param for param in mean.layout.params}, group_lanes)

    def offload(self) -> None:
        """Moves the states to the CPU, so that a GPU never holds both layouts."""
        for mean in self.means.values():
            mean.memory.offload()

    def read(self, stack: Stack, kind: str, device: torch.device) -> Tensor:
        """Returns a whole stack's state as floats ``[rows, entries]``."""
        own = torch.stack([self._read_part(stack, kind, local_rank, device) for local_rank in self.means], dim=1)
        parts = own if len(self.means) == self.plan.num_parts else self.group_lanes.inside[0].gather(own[:, 0])
        return self.plan.parts(stack).join(parts)

    def _read_part(self, stack: Stack, kind: str, local_rank: int, device: torch.device) -> Tensor:
        mean = self.means[local_rank]
        param = self.params[stack.name]
        slices = mean.compressor.parts(param.shape, self.group_lanes.num_groups)
        held = slices if kind in SERVERS_KINDS else param
        state = mean.memory.of(param)[kind].to(device)
        if kind in COMPACT_KINDS:
            stored = state
            state = stored.new_zeros(len(stored), held.numel, dtype=mean.dtype)
            add_error_(state, stored, held.shape, compressor=mean.compressor)
        return slices.join(self.group_lanes.across[local_rank].gather(state)) if kind in SERVERS_KINDS else state

    def write(self, stack: Stack, kind: str, whole: Tensor) -> None:
        """The reverse of :meth:`read`."""
        param = self.params[stack.name]
        parts = self.plan.parts(stack).cut(whole)
        for local_rank, mean in self.means.items():
            state = parts[:, local_rank]
            shape = param.shape
            if kind in SERVERS_KINDS:
                slices = mean.compressor.parts(shape, self.group_lanes.num_groups)
                state = slices.cut(state[0]).narrow(0, mean.world.rank, len(mean.world.ids))
                shape = slices.shape
            if kind in COMPACT_KINDS:
                store_error_(mean.memory.of(param)[kind], state, shape, mean.compressor)
            else:
                mean.memory.of(param)[kind].copy_(state)


def move_states(old: LaidOutStates, new: LaidOutStates, device: torch.device) -> None:
    first = next(iter(old.means.values()))
    for mean in new.means.values():
        mean.exchanges.copy_(first.exchanges)
    for kind in sorted(first.memory.now.keys() & next(iter(new.means.values())).memory.now.keys()):
        _move(kind, old, new, device)


def _move(kind: str, old: LaidOutStates, new: LaidOutStates, device: torch.device) -> None:
    """Reads an old stack when a new one first needs it, and keeps a parameter's state on the CPU only until it is written."""
    unread = {stack.name: stack for stack in old.plan.stacks}
    uses = Counter(segment.param.name for stack in new.plan.stacks for segment in stack.segments)
    states: dict[str, Tensor] = {}
    for stack in new.plan.stacks:
        names = Counter(segment.param.name for segment in stack.segments)
        needed = [each for each in unread.values() if any(segment.param.name in names for segment in each.segments)]
        for source in needed:
            whole = old.read(unread.pop(source.name), kind, device).cpu()
            for segment in source.segments:
                states.setdefault(segment.param.name, whole.new_empty(len(whole), segment.param.numel))
            source.write(states, whole)
        new.write(stack, kind, stack.read(states).to(device))
        uses -= names
        states = {name: state for name, state in states.items() if name in uses}
