"""The parameters that one process of a shard group owns. Together, the parts give a strategy the view of a whole model.

FSDP gives each process some rows of every parameter, but a strategy may need whole matrices. So each parameter has a shard owner
(`division.py`), which copies it into its flat vector.

The strategy calls this class as ``world.part``, for whatever concerns the whole model, such as a norm or a sample.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch
from torch import Tensor, nn

from disttrain.core.parameters import Fragment, Layout, ParameterSlice, alignment_of, lay_out
from disttrain.core.products import lengths
from disttrain.core.wrapping import replaced
from disttrain.driver.sharded.division import Division
from disttrain.driver.sharded.owners import copy_to_owners, copy_to_shards
from disttrain.routes.fsdp2.model import ShardedModel
from disttrain.routes.hybrid.own_shards import OwnShards, describe_the_shards, own_shards_of
from disttrain.strategies.anywhere import world_for
from disttrain.strategies.base import Strategy, StrategyConfig
from disttrain.strategies.every_step import GradientConfig
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.fragments import fragments_of
from disttrain.strategies.needs import SHARDED, refuse_unmet
from disttrain.strategies.roles import DelegatesGradients, Shards, round_engine_of
from disttrain.worlds.messages import length_of
from disttrain.worlds.model_part import Deltas, ModelPart
from disttrain.worlds.shard_group import ShardGroup
from disttrain.worlds.sharded_world import ShardedWorld
from disttrain.worlds.shards import Cut


class ShardedPart(ModelPart):
    """Divides a sharded ``module`` among the processes, by the fragments of a strategy. Raises a ValueError if it cannot.

    Most methods run collectives inside the shard group. So all processes must make the same calls, from the loop's thread.

    Attributes:
        x: ``[1, d]``, a copy of the parameters that this process owns, as of their last :meth:`read`.
        moving: returns the context in which :meth:`live` writes the strategy's changes into the shards.
    """

    def __init__(self, module: nn.Module, config: StrategyConfig, shard_group: ShardGroup) -> None:
        self.shard_group = shard_group
        self.model = ShardedModel(module, shard_group)
        layout = lay_out(list(self.model.trained.items()), alignment_of(self.model.like.dtype))
        strategy = round_engine_of(config.build())  # only to learn its fragments
        # For any other strategy than LocalUpdates, the whole model is one fragment.
        fragments = strategy.divide(layout) if isinstance(strategy, LocalUpdates) else fragments_of(layout, 1, 1)
        self.moving: Callable[[], AbstractContextManager[None]] = nullcontext
        self._is_live = False
        self._divide(layout, fragments)

    def _divide(self, layout: Layout, fragments: list[Fragment]) -> None:
        rank = self.shard_group.rank
        self._ranges = [fragment.ranges for fragment in fragments]
        self.division = Division(layout, fragments, self.shard_group.size, alignment_of(self.model.like.dtype))
        self.x = self.model.like.new_zeros(1, self.division.entries_at(rank))
        self.layout = self.division.layout_at(rank)
        self.read()

    def vector_for(self, fragments: list[Fragment], x: Tensor, layout: Layout) -> tuple[Tensor, Layout]:
        if [fragment.ranges for fragment in fragments] != self._ranges:
            self._divide(self.division.layout, fragments)
            self.show_to(self._world)
        return self.x, self.layout

    def show_to(self, world: ShardedWorld) -> None:
        """Makes this object ``world.part``.

        ``world.peers`` is a direct link to the same rank in the other shard groups. Without it, the shard group's first process
        joins all processes' messages into one, for which the world needs the division.
        """
        self._world = world
        self.is_joined = world.peers is None
        world.divide(self, self.division.whole, self.division.kept)

    def read(self, fragment: int | None = None) -> None:
        """Copies one fragment, or all, from FSDP's shards into ``x``. :meth:`write` copies it back."""
        self.to_owners(self.model.trained, self.x, fragment)

    def write(self, fragment: int | None = None) -> None:
        self.to_shards(self.x, self.model.trained, fragment)
        self.model.after_writing()

    def to_owners(self, shards: Mapping[str, Tensor], x: Tensor, fragment: int | None = None) -> None:
        """Copies ``shards`` into the vector ``x`` of their shard owners. They are shaped as the parameters, as gradients are."""
        copy_to_owners(self.model, self.division.slices_of(fragment), shards, x)

    def to_shards(self, x: Tensor, shards: Mapping[str, Tensor], fragment: int | None = None) -> None:
        """The reverse of :meth:`to_owners`."""
        copy_to_shards(self.model, self.division.slices_of(fragment), x, shards)

    @contextmanager
    def live(self, fragment: Fragment | None = None) -> Iterator[None]:
        """Context that copies the parameters to their shard owners, and back at the end if any process has changed its vector."""
        if self._is_live:  # an enclosing live() does the copying
            yield
            return
        number = None if fragment is None else fragment.number
        with torch.no_grad(), replaced(self, "_is_live", True):
            self.read(number)
            version = self.x._version
            yield
            if self.shard_group.any(self.x._version != version):
                with self.moving():
                    self.write(number)

    def whole(self, layout: Layout) -> Layout:
        """Returns the layout of the whole model. The division has it, so the vector's ``layout`` is not needed."""
        return self.division.layout

    def of(self, fragments: list[Fragment]) -> list[Fragment]:
        """Returns this process's part of each of the strategy's ``fragments``, by which it is divided already."""
        return self.division.kept[self.shard_group.rank]

    def norms(self, **vectors: Tensor) -> dict[str, float]:
        """Returns no norms for the strategy's metrics, because each would take a collective."""
        return {}

    def length(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """Returns the norm ``[1, 1]`` of a fragment's ``vector`` over all processes, bitwise as without sharding."""
        own = {param.name: lengths(param.flat(vector)) for param in fragment.layout.params}
        zero = vector.new_zeros(1, 1)
        whole = self.division.whole[fragment.number].layout
        # Only one process has each parameter, so the sum adds only zeros to its norm, and rounds nothing.
        norms = self.shard_group.sum(torch.cat([own.get(param.name, zero) for param in whole.params], dim=1))
        return lengths(norms)

    def measure(self, number: int, vector: Tensor) -> tuple[float, int]:
        """Returns the norm of ``vector`` over all processes, and the size of the whole fragment with this ``number``."""
        squares = self.shard_group.sum(torch.tensor(length_of(vector), dtype=torch.float64, device="cpu").square())
        return math.sqrt(squares), self.division.whole[number].layout.d

    def to_momentum_owners(
        self, deltas: Deltas, fragment: Fragment, owners: Mapping[Tensor, Sequence[int]], names: Mapping[Tensor, str]
    ) -> Deltas:
        """Sends each parameter's deltas from its shard owner to the processes that hold its momentum in the optimizer.

        All three mappings are by parameter. ``deltas`` has this worker's own delta and the workers' mean, for the parameters that
        this process owns. ``owners`` has the receiving ranks, and ``names`` all parameters to move. Returns the deltas that this
        process has received.
        """
        slices = {owned_slice.in_model.name: owned_slice for owned_slice in self.division.slices_of(fragment.number)}
        empty = self.x.new_empty(0, dtype=torch.promote_types(self.x.dtype, torch.float32))
        if self.shard_group.size == 1:
            return deltas
        cuts = []
        receivers = []
        parts = []
        arriving = []  # the parameters whose deltas this process receives
        for parameter, name in names.items():
            owned_slice = slices[name]
            # The two deltas are stacked, and sent as a sharded tensor of which the shard owner has all and the others nothing.
            sizes = tuple(2 if rank == owned_slice.shard_owner else 0 for rank in range(self.shard_group.size))
            cut = Cut((2, *owned_slice.in_model.shape), axis=0, sizes=sizes)
            for receiver in sorted(set(owners.get(parameter, ()))):
                both = [delta.to(empty) for delta in deltas.get(parameter, ())]
                parts.append(torch.stack(both) if both else empty.view(cut.shape_at(self.shard_group.rank)))
                cuts.append(cut)
                receivers.append(receiver)
                if receiver == self.shard_group.rank:
                    arriving.append(parameter)
        wholes = self.model.holders.collect(cuts, receivers, parts) if cuts else []
        return {parameter: (own, mean) for parameter, (own, mean) in zip(arriving, wholes, strict=True)}

    # --- samples -----------------------------------------------------------------------------------------------------

    def sample(self, fragment: Fragment, vector: Tensor, indices: Callable[[int], slice]) -> Tensor:
        """Returns entries of the whole fragment's vector. ``indices`` gets that vector's size, and chooses them."""
        here = {param.name: param.flat(vector[0]) for param in fragment.layout.params}
        whole = self.division.whole[fragment.number].layout
        kept = ((param, here[param.name]) for param in whole.params if param.name in here)
        return self._sample(kept, range(whole.d)[indices(whole.d)], vector.dtype)[None]

    def entries(self, vector: Tensor, indices: slice) -> Tensor:
        """Returns the entries at ``indices`` of the whole model's vector. ``vector [1, d]`` is this process's part of it."""
        slices = self.division.slices_of(shard_owner=self.shard_group.rank)
        kept = ((owned_slice.in_model, owned_slice.at_owner.flat(vector[0])) for owned_slice in slices)
        return self._sample(kept, range(self.division.layout.d)[indices], vector.dtype)

    def _sample(self, kept: Iterable[tuple[ParameterSlice, Tensor]], indices: range, dtype: torch.dtype) -> Tensor:
        """Returns the entries at ``indices`` of a vector that is divided among the processes.

        ``kept`` has each owned parameter's slice of that vector, and its values. Each process fills in its own entries and leaves
        zeros elsewhere, so the sum over the shard group has all.
        """
        sample = self.x.new_zeros(len(indices), dtype=dtype)
        for param, values in kept:
            first = max(0, -((indices.start - param.offset) // indices.step))  # the number of indices before this parameter
            if first < len(indices):
                found = values[indices[first] - param.offset :: indices.step][: len(indices) - first]
                sample[first : first + len(found)] = found.to(sample.device)
        return self.shard_group.sum(sample.cpu())


def part_for(module: nn.Module, config: StrategyConfig, shard_group: ShardGroup, has_peers: bool) -> ShardedPart | OwnShards:
    """Returns the part on which this process runs a strategy. Raises a ValueError if the two do not fit the module."""
    refuse_unmet(config.needs(), SHARDED)
    if has_peers and isinstance(config, GradientConfig):
        return OwnShards(module, shard_group)
    return ShardedPart(module, config, shard_group)


def begin_on_a_part(
    module: nn.Module, strategy: Strategy, part: ShardedPart | OwnShards, world: ShardedWorld, seed: int = 0
) -> OwnShards | None:
    """Begins a strategy in this process. Returns the shards whose gradients go straight to its peers; None if none do."""
    part.show_to(world)
    describe_the_shards(strategy, part.model)
    if isinstance(strategy, DelegatesGradients) and world.peers is not None:
        shards = OwnShards(module, world.shard_group, part.model)
        strategy.shards = Shards(shards.x, shards.layout, world.with_part(shards))
    strategy.begin(part.x, part.layout, world_for(strategy, world), seed)
    return own_shards_of(strategy)
