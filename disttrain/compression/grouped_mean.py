"""A compressed mean in which a group of workers, usually those of a host, sends one code of its gradient.

1. Inside the group, each member gets the exact mean of one part of every parameter.
2. It averages that part with the members at its place in the other groups, by a :class:`CompressedMean` of its own. So the states
   of error feedback are divided among the members, as the parameters are under FSDP.
3. The members gather the parts' means.

Only the second step leaves the group. With two phases there, its bytes grow neither with the members nor with the groups.
"""

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from disttrain.compression.compressed_mean import CompressedMean, CompressedMeanConfig, Means, States
from disttrain.core.parameters import Layout, Unit, lay_out
from disttrain.worlds.groups import Groups
from disttrain.worlds.messages import PLAIN, Attendance, Header
from disttrain.worlds.parts import Parts
from disttrain.worlds.weighing import Weights
from disttrain.worlds.world import World

OfAPlace = Callable[[CompressedMean, World, Sequence[Unit], Sequence[Tensor]], Means]


class GroupedMean:
    """Has the methods of a :class:`CompressedMean` that gradients need, and its rules for threads. All workers count equally.

    A real process has one place in its group, and a simulation has all. The names of states end with the index among these.
    """

    def __init__(
        self, config: CompressedMeanConfig, groups: Groups, layout: Layout, dtype: torch.dtype, device: torch.device, seed: int
    ) -> None:
        self.groups, self._layout, self._dtype = groups, layout, dtype
        self._parts = {unit.name: Parts.of(unit.shape, groups.size) for unit in layout.units}
        self._of_a_part = layout_of_parts(layout, groups.size)
        self._units = {unit.name: unit for unit in self._of_a_part.units}
        self._means = {place: CompressedMean(config) for place, lane in enumerate(groups.across) if len(lane.rows)}
        for place, mean in self._means.items():
            mean.begin(self._of_a_part, groups.across[place], dtype, device, seed)
        self._first = next(iter(self._means.values()))

    def exchange_update(
        self, lane: World, units: Sequence[Unit], vectors: Sequence[Tensor], header: Header = PLAIN, may_be_unused: bool = False
    ) -> Means:
        return self._exchange(lane, units, vectors, lambda mean, *given: mean.exchange_update(*given, header, may_be_unused))

    def exchange_plainly(self, lane: World, units: Sequence[Unit], vectors: Sequence[Tensor], header: Header = PLAIN) -> Means:
        return self._exchange(lane, units, vectors, lambda mean, *given: mean.exchange_plainly(*given, header))

    def _exchange(self, lane: World, units: Sequence[Unit], vectors: Sequence[Tensor], exchange: OfAPlace) -> Means:
        cuts, of_a_part = [self._parts[unit.name] for unit in units], [self._units[unit.name] for unit in units]
        sizes = [parts.numel for parts in cuts]

        def across(place: int, own: Tensor) -> Tensor:
            means, finite, _ = exchange(self._means[place], self.groups.across[place], of_a_part, own.split(sizes, dim=1))
            return torch.cat([*means, finite.to(self._dtype).view(1, 1)], dim=1)  # a member knows only of its own part

        cut_up = torch.cat([parts.cut(x) for parts, x in zip(cuts, vectors, strict=True)], dim=-1)
        *means, finite = self.groups.mean_by_parts(cut_up, across).split([*sizes, 1], dim=-1)
        joined = [parts.join(mean) for parts, mean in zip(cuts, means, strict=True)]
        return Means(joined, finite.all(), lane.everybody(Weights(lane.size)))

    def commit(self, header: Header, attendance: Attendance) -> None:
        for mean in self._means.values():
            mean.advance()

    @property
    def exchanges(self) -> Tensor:
        return self._first.exchanges

    @property
    def shared(self) -> States:
        return {"exchanges": self.exchanges}

    @property
    def local(self) -> States:
        """Includes what is equal only among the members at one place, such as EF21's mean estimate."""
        means = enumerate(self._means.values())
        return {f"{kind}.{index}": state for index, mean in means for kind, state in mean.memory.now.items()}

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        """Resumes from the states that other groups of this size have ``saved``, one for each worker."""
        for place, mean in self._means.items():
            peers = [_without_index(each) for each in saved[place :: self.groups.size]]
            for kind in mean.memory.now.keys() - set(mean.local_kinds):
                mean.memory.now[kind].copy_(peers[0][kind])
            mean.adopt(peers)

    def take_whole(self, states: Mapping[str, Tensor]) -> None:
        """Gives each member its part of ``states [1, numel]``, which are of whole parameters."""
        sizes = [unit.numel for unit in self._layout.units]
        for kind, whole in states.items():
            pairs = zip(self._parts.values(), whole.split(sizes, dim=1), strict=True)
            cut_up = torch.cat([parts.cut(each) for parts, each in pairs], dim=-1)
            for place, mean in self._means.items():
                mean.memory.now[kind].copy_(cut_up[:, place])

    @property
    def wire_bytes(self) -> int:
        """The bytes that a group sends to the others."""
        return self.groups.size * self._first.wire_bytes

    @property
    def description(self) -> str:
        return self._first.description


def layout_of_parts(layout: Layout, size: int) -> Layout:
    """Returns the layout of the parts that one member of a group has."""
    return lay_out([(unit.name, torch.empty(Parts.of(unit.shape, size).shape, device="meta")) for unit in layout.units])


def whole_states(saved: Sequence[Mapping[str, Tensor]], kinds: Sequence[str], layout: Layout, size: int) -> States:
    """Joins the states that the members of groups of ``size`` have ``saved``, and averages them over the groups."""
    cuts, wholes = [Parts.of(unit.shape, size) for unit in layout.units], {}
    for kind in kinds:
        by_place = torch.cat([_without_index(each)[kind] for each in saved]).unflatten(0, (-1, size)).mean(0)
        pairs = zip(cuts, by_place.split([parts.numel for parts in cuts], dim=1), strict=True)
        wholes[kind] = torch.cat([parts.join(each) for parts, each in pairs])[None]
    return wholes


def _without_index(states: Mapping[str, Tensor]) -> States:
    return {name.partition(".")[0]: state for name, state in states.items()}
