"""The part of a model that one process of a sharded site keeps. Together, they answer the engine as a whole model would."""

import math
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from disttrain.driver.sharded.crew import Crew
from disttrain.driver.sharded.division import Division
from disttrain.driver.sharded.model import ShardedModel
from disttrain.driver.sharded.relay import Relay
from disttrain.optim import MatrixOptimizer
from disttrain.parameters import Unit, alignment_of, lay_out
from disttrain.products import lengths
from disttrain.strategies.local_updates import overshoot
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.part import Deltas, Part, Value
from disttrain.worlds.messages import length_of
from disttrain.worlds.shards import Cut
from disttrain.worlds.world import World


class ShardedPart(Part):
    """Divides a sharded ``module`` by the fragments of a strategy ``like`` the site's. All processes make the same calls.

    Attributes:
        x: ``[1, d]``, a copy of the parameters that this process keeps, as of their last :meth:`read`.
    """

    is_whole = False

    def __init__(self, module: nn.Module, like: LocalUpdates, crew: Crew | None = None) -> None:
        self.crew = crew or Crew()
        self.model = ShardedModel(module, self.crew)
        alignment = alignment_of(self.model.like.dtype)
        layout = lay_out(list(self.model.trained.items()), alignment)
        self.division = Division(layout, like.divide(layout), self.crew.size, alignment)
        self.x = self.model.like.new_zeros(1, self.division.entries_at(self.crew.rank))
        self.read()

    def read(self, fragment: int | None = None) -> None:
        self.model.read(self.division.pieces_of(fragment), self.x)

    def write(self, fragment: int | None = None) -> None:
        self.model.write(self.division.pieces_of(fragment), self.x)

    def of(self, fragments: list[Fragment]) -> list[Fragment]:
        return self.division.kept[self.crew.rank]

    def agreed(self, value: Value) -> Value:
        return self.crew.agreed(value)

    def largest(self, own: Tensor) -> Tensor:
        return self.crew.largest(own)

    def length(self, fragment: Fragment, vector: Tensor) -> Tensor:
        own, zero = {unit.name: lengths(unit.flat(vector)) for unit in fragment.layout.units}, vector.new_zeros(1, 1)
        whole = self.division.whole[fragment.number].layout
        return lengths(self.crew.sum(torch.cat([own.get(unit.name, zero) for unit in whole.units], dim=1)))

    def measure(self, number: int, vector: Tensor) -> tuple[float, int]:
        squares = self.crew.sum(torch.tensor(length_of(vector), dtype=torch.float64, device="cpu").square())
        return math.sqrt(squares), self.division.whole[number].layout.d

    def joined(self, lane: World) -> World:
        return Relay(lane, self.crew, self.division)

    def at_their_momenta(
        self, deltas: Deltas, fragment: Fragment, optimizer: MatrixOptimizer, names: Mapping[Tensor, str]
    ) -> Deltas:
        pieces = {piece.in_model.name: piece for piece in self.division.pieces_of(fragment.number)}
        like, owners_of = self.x.new_empty(0, dtype=torch.promote_types(self.x.dtype, torch.float32)), optimizer.owners
        if self.crew.size == 1:
            return deltas
        cuts, owners, parts, arriving = [], [], [], []
        for parameter, name in names.items():
            piece = pieces[name]
            cut = Cut((2, *piece.in_model.shape), 0, tuple(2 * (rank == piece.keeper) for rank in range(self.crew.size)))
            for owner in sorted(set(owners_of.get(parameter, ()))):
                both = [each.to(like) for each in deltas.get(parameter, ())]
                parts.append(torch.stack(both) if both else like.view(cut.shape_at(self.crew.rank)))
                cuts.append(cut)
                owners.append(owner)
                arriving += [parameter] * (owner == self.crew.rank)
        wholes = self.model.holders.collect(cuts, owners, parts) if cuts else []
        return {parameter: (own, mean) for parameter, (own, mean) in zip(arriving, wholes, strict=True)}

    # --- samples -----------------------------------------------------------------------------------------------------

    def for_overshoot(self, fragment: Fragment, mean: Tensor) -> Tensor:
        here = {unit.name: unit.flat(mean[0]) for unit in fragment.layout.units}
        whole = self.division.whole[fragment.number].layout
        kept = ((unit, here[unit.name]) for unit in whole.units if unit.name in here)
        return self._sample(kept, range(whole.d)[overshoot.sampled(whole.d)], mean.dtype)[None]

    def entries(self, vector: Tensor, places: slice) -> Tensor:
        """Returns some entries of the whole model's vector, of which this process has its part ``[1, d]``."""
        kept = ((each.in_model, each.at_keeper.flat(vector[0])) for each in self.division.pieces_of(keeper=self.crew.rank))
        return self._sample(kept, range(self.division.layout.d)[places], vector.dtype)

    def _sample(self, kept: Iterable[tuple[Unit, Tensor]], places: range, dtype: torch.dtype) -> Tensor:
        sample = self.x.new_zeros(len(places), dtype=dtype)
        for unit, values in kept:
            first = max(0, -((places.start - unit.offset) // places.step))
            if first < len(places):
                found = values[places[first] - unit.offset :: places.step][: len(places) - first]
                sample[first : first + len(found)] = found.to(sample.device)
        return self.crew.sum(sample.cpu())
