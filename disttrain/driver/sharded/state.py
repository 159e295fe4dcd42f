"""Splits a strategy's state by parameter, so that checkpoints and snapshots do not depend on which process owns which."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.reducers import SERVER_ERROR
from disttrain.core.parameters import Fragment
from disttrain.driver.sharded.division import Division
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import Blocks, HasBlocks
from disttrain.worlds.model_part import FILLER
from disttrain.worlds.site_group import ShardGroup

States = Mapping[str, Tensor]
Pieces = Mapping[str, Sequence[Tensor]]
"""What the processes of a worker have saved under each name, in their order."""
SPREAD_SERVER_ERROR = f"{SERVER_ERROR}_spread"
"""The kind of a server's error that has the size of its parameter, with zeros where other hosts serve."""


def piece_name(kind: str, parameter: str, fragment: int = 0) -> str:
    return f"{kind} of {parameter} in fragment {fragment}"


class Place(NamedTuple):
    """The rows of a parameter in a fragment. ``repeat`` counts the earlier blocks of a state with the same fragment."""

    parameter: str
    fragment: int
    repeat: int


def columns(fragments: Sequence[Fragment], blocks: Blocks | None) -> tuple[dict[Place, slice], int]:
    """Returns each parameter's columns in a state, and its width. Without ``blocks``, the state is laid out as the vector."""
    if blocks is None:
        units = [(unit, fragment.number) for fragment in fragments for unit in fragment.units]
        places = {Place(unit.name, number, 0): slice(unit.offset, unit.offset + unit.numel) for unit, number in units}
        return places, sum(fragment.layout.d for fragment in fragments)
    places, width = {}, 0
    for at, number in enumerate(blocks.fragments):
        layout, start, repeat = fragments[number].layout, width, blocks.fragments[:at].count(number)
        for unit in layout.units:
            first = width if blocks.is_packed else start + unit.offset
            width = first + blocks.size_of(unit)
            places[Place(unit.name, number, repeat)] = slice(first, width)
        width = width if blocks.is_packed else start + layout.d
    return places, width


class DividedState:
    """The state of a ``strategy`` that has begun. Entries that grow with the model are *divided*, and the others *small*.

    All processes of the ``site`` must build it, and call :meth:`gather` and :meth:`overwrite`, together.
    """

    def __init__(self, strategy: Strategy, division: Division, site: ShardGroup) -> None:
        self._strategy, self._division, self._site = strategy, division, site
        states = strategy.shared | strategy.local
        # In one process, a small state may be as wide as the vector by chance.
        self._never_divided = {name for name, each in states.items() if site.any(not self._is_like_x(each))}

    def _is_like_x(self, state: Tensor) -> bool:
        return state.is_floating_point() and state.shape[1:] == self._strategy.x.shape[1:]

    def _divided(self, states: States) -> dict[str, Blocks | None]:
        blocks = self._strategy.blocks if isinstance(self._strategy, HasBlocks) else {}
        like_x = {name: None for name, each in states.items() if name not in self._never_divided and self._is_like_x(each)}
        return like_x | {name: blocks[name] for name in states if name in blocks}

    def small(self, states: States) -> dict[str, Tensor]:
        divided = self._divided(states)
        return {name: each for name, each in states.items() if name not in divided and each.numel()}

    def pieces(self) -> dict[str, Tensor]:
        """Returns views of the divided states, for each parameter that this process owns.

        Their names are the same in any division.
        """
        return self.pieces_of(self._strategy.shared | self._strategy.local)

    def pieces_of(self, states: States) -> dict[str, Tensor]:
        pieces = {}
        for name, blocks in self._divided(states).items():
            kind = name if blocks is None else name.partition(".")[0]  # the rest is the fragment's number
            for (parameter, fragment, repeat), place in columns(self._division.kept[self._site.rank], blocks)[0].items():
                if parameter != FILLER:
                    pieces[piece_name(f"{kind} {repeat}" if repeat else kind, parameter, fragment)] = states[name][:, place]
        return pieces

    def own_pieces(self, saved: Pieces) -> dict[str, Tensor]:
        """Returns the ``saved`` values of this process's pieces. Several processes may have saved a shard of one each."""
        found = {name: saved[name] for name in self.pieces() if name in saved}
        return {name: shards[0] if len(shards) == 1 else torch.cat(list(shards), dim=1) for name, shards in found.items()}

    def server_errors(self, saved: Pieces) -> dict[str, Tensor]:
        """Returns the errors of this process's parameters, if the host has ``saved`` them as one of several equal hosts."""
        names = {unit.name: piece_name(SPREAD_SERVER_ERROR, unit.name) for unit in self._strategy.layout.units}
        return {name: torch.cat(list(saved[piece]), dim=1) for name, piece in names.items() if piece in saved}

    # --- the states of a whole model, which only the leader has ------------------------------------------------------

    def outline(self, states: States) -> dict[str, Tensor]:
        """Returns tensors with the shapes that ``states`` have for a whole model. The divided ones have no memory."""
        widths = {name: columns(self._division.whole, blocks)[1] for name, blocks in self._divided(states).items()}
        return {**states, **{name: states[name].new_empty(1, width, device="meta") for name, width in widths.items()}}

    def gather(self, states: States) -> dict[str, Tensor]:
        """Returns the states for the whole model, with the divided ones in the host's memory.

        Only the leader's result is valid.
        """
        site, wholes = self._site, dict(states)
        for name, blocks in self._divided(states).items():
            if site.is_leader:
                wholes[name] = states[name].new_zeros(1, columns(self._division.whole, blocks)[1], device="cpu")
            for shard_owner, kept, place in self._moves(blocks):
                if not site.is_leader:
                    site.send(states[name][:, kept], 0)
                else:
                    wholes[name][:, place] = site.receive(shard_owner) if shard_owner else states[name][:, kept]
        return wholes

    def overwrite(self, states: States, wholes: States) -> None:
        """Gives ``states`` their parts of the leader's ``wholes``."""
        site, small = self._site, self.small(states)
        leaders = site.from_leader(lambda: {name: wholes[name] for name in small})
        for name, values in leaders.items():
            small[name].copy_(values)
        for name, blocks in self._divided(states).items():
            for shard_owner, kept, place in self._moves(blocks):
                values = wholes[name][:, place] if site.is_leader else site.receive(0)
                if shard_owner == site.rank:
                    states[name][:, kept].copy_(values)
                else:
                    site.send(values, shard_owner)

    def _moves(self, blocks: Blocks | None) -> list[tuple[int, slice, slice]]:
        """Returns the shard owner, its columns and those in the whole, for each parameter that this process helps to move."""
        site, whole = self._site, columns(self._division.whole, blocks)[0]
        shard_owners = range(site.size) if site.is_leader else [site.rank]
        kept = (
            (shard_owner, *item)
            for shard_owner in shard_owners
            for item in columns(self._division.kept[shard_owner], blocks)[0].items()
        )
        return [(shard_owner, there, whole[place]) for shard_owner, place, there in kept if place.parameter != FILLER]
