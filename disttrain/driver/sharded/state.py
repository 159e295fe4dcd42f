"""Splits a strategy's state by parameter, so that checkpoints and snapshots do not depend on which process owns which.

Each process of a shard group has the strategy's state only for the parameters that it owns (`division.py`). A state is a tensor
``[1, width]``, such as an outer momentum. This file finds each parameter's columns in it.

Checkpoints save each process's states parameter by parameter. For a hub's snapshot, the leader gathers them into the states of a
whole model.

A state's columns are laid out as the strategy's vector, unless the strategy describes them by ``StateLayout``. The state then has
the columns of one fragment after another. If it is packed, it has no padding.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.core.parameters import Fragment
from disttrain.driver.sharded.division import Division
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import HasStateLayouts, StateLayout
from disttrain.worlds.model_part import FILLER
from disttrain.worlds.shard_group import ShardGroup

States = Mapping[str, Tensor]
SavedStates = Mapping[str, Sequence[Tensor]]
"""What the processes of a worker have saved under each name, in their order."""
SPREAD_SERVER_ERROR = f"{SERVER_ERROR}_spread"
"""The name under which `shard_states.py` saves a server error.

It is spread: zeros stand for the other hosts' slices, so that the error has the gradient's size.
"""


def state_name(kind: str, parameter: str, fragment: int = 0) -> str:
    return f"{kind} of {parameter} in fragment {fragment}"


class StateKey(NamedTuple):
    """Identifies a parameter's columns in a state, alike in all processes.

    A state may have several blocks of one fragment, as gossip's pending results do. ``repeat`` numbers them from 0.
    """

    parameter: str
    fragment: int
    repeat: int


def columns(fragments: Sequence[Fragment], state_layout: StateLayout | None) -> tuple[dict[StateKey, slice], int]:
    """Returns each parameter's columns in a state, and its width. Without a layout, the state is laid out as the vector."""
    if state_layout is None:
        params = [(param, fragment.number) for fragment in fragments for param in fragment.params]
        by_key = {StateKey(param.name, number, 0): slice(param.offset, param.offset + param.numel) for param, number in params}
        return by_key, sum(fragment.layout.d for fragment in fragments)
    by_key = {}
    width = 0
    for position, number in enumerate(state_layout.fragments):
        layout = fragments[number].layout
        start = width
        repeat = state_layout.fragments[:position].count(number)
        for param in layout.params:
            first = width if state_layout.is_packed else start + param.offset
            width = first + state_layout.size_of(param)
            by_key[StateKey(param.name, number, repeat)] = slice(first, width)
        if not state_layout.is_packed:  # the padding after the fragment's last parameter counts too
            width = start + layout.d
    return by_key, width


class DividedState:
    """The state of a ``strategy`` that has begun. Entries that grow with the model are divided, and the others small.

    All processes of the ``shard_group`` must build it, and call :meth:`gather` and :meth:`own_part`, together.

    The strategy has its states by name: in ``shared`` those that are equal on all workers, and in ``local`` this worker's own.
    ``division.whole`` lists the model's fragments, and ``division.kept[rank]`` a process's part of each.
    """

    def __init__(self, strategy: Strategy, division: Callable[[], Division], shard_group: ShardGroup) -> None:
        self._strategy = strategy
        self._present_division = division
        self._shard_group = shard_group
        states = strategy.shared | strategy.local
        # In one process, a small state may be as wide as the vector by chance. So it must be that wide in all processes.
        # An empty one is unused, and may grow if the strategy begins anew.
        is_small = {name: state.numel() > 0 and not self._is_like_x(state) for name, state in states.items()}
        self._never_divided = {name for name in states if shard_group.any(is_small[name])}

    @property
    def _division(self) -> Division:
        """It changes if the strategy begins anew with other fragments."""
        return self._present_division()

    def _is_like_x(self, state: Tensor) -> bool:
        return state.is_floating_point() and state.shape[1:] == self._strategy.x.shape[1:]

    def _divided(self, states: States) -> dict[str, StateLayout | None]:
        """Returns the layout of each divided state. None stands for the layout of the strategy's vector ``x``."""
        state_layouts = self._strategy.state_layouts if isinstance(self._strategy, HasStateLayouts) else {}
        like_x = {name: None for name, state in states.items() if name not in self._never_divided and self._is_like_x(state)}
        return like_x | {name: state_layouts[name] for name in states if name in state_layouts}

    def small(self, states: States) -> dict[str, Tensor]:
        divided = self._divided(states)
        return {name: state for name, state in states.items() if name not in divided and state.numel()}

    def parameter_states(self) -> dict[str, Tensor]:
        """Returns views of the divided states, for each parameter that this process owns.

        Their names are the same in any division.
        """
        return self.by_parameter(self._strategy.shared | self._strategy.local)

    def by_parameter(self, states: States) -> dict[str, Tensor]:
        parameter_states = {}
        for name, state_layout in self._divided(states).items():
            kind = name if state_layout is None else name.partition(".")[0]  # drops a suffix such as ".2", the fragment's number
            own_columns, _ = columns(self._division.kept[self._shard_group.rank], state_layout)
            for (parameter, fragment, repeat), span in own_columns.items():
                if parameter != FILLER:  # the dummy of a process that owns nothing of this fragment
                    numbered_kind = f"{kind} {repeat}" if repeat else kind
                    parameter_states[state_name(numbered_kind, parameter, fragment)] = states[name][:, span]
        return parameter_states

    def own_parameter_states(self, saved: SavedStates) -> dict[str, Tensor]:
        """Returns the ``saved`` values of this process's states. A state that was saved shard by shard is concatenated."""
        found = {name: saved[name] for name in self.parameter_states() if name in saved}
        return {name: shards[0] if len(shards) == 1 else torch.cat(list(shards), dim=1) for name, shards in found.items()}

    def restore_parameter_states(self, parameter_states: States) -> None:
        """Does nothing, because these :meth:`parameter_states` are views of the states."""

    def server_errors(self, saved: SavedStates) -> dict[str, Tensor]:
        """Returns the spread server errors of this process's parameters; empty unless `shard_states.py` has ``saved`` them."""
        names = {param.name: state_name(SPREAD_SERVER_ERROR, param.name) for param in self._strategy.layout.params}
        return {name: torch.cat(list(saved[key]), dim=1) for name, key in names.items() if key in saved}

    # --- the states of a whole model, which only the leader has ------------------------------------------------------

    def outline(self, states: States) -> dict[str, Tensor]:
        """Returns tensors with the shapes that ``states`` have for a whole model. The divided ones have no memory."""
        outlines = dict(states)
        for name, state_layout in self._divided(states).items():
            _, width = columns(self._division.whole, state_layout)
            outlines[name] = states[name].new_empty(1, width, device="meta")
        return outlines

    def gather(self, states: States) -> dict[str, Tensor]:
        """Returns the states for the whole model, with the divided ones in the host's memory.

        Only the leader's result is valid.
        """
        shard_group = self._shard_group
        wholes = dict(states)
        for name, state_layout in self._divided(states).items():
            if shard_group.is_leader:
                _, width = columns(self._division.whole, state_layout)
                wholes[name] = states[name].new_zeros(1, width, device="cpu")
            for shard_owner, at_owner, in_whole in self._moves(state_layout):
                if not shard_group.is_leader:
                    shard_group.send(states[name][:, at_owner], 0)
                elif shard_owner == shard_group.rank:
                    wholes[name][:, in_whole] = states[name][:, at_owner]
                else:
                    wholes[name][:, in_whole] = shard_group.receive(shard_owner)
        return wholes

    def own_part(self, states: States, wholes: States) -> dict[str, Tensor]:
        """Returns this process's values for ``states``, in the host's memory. They are its parts of the leader's ``wholes``."""
        shard_group = self._shard_group
        own = {name: state.to("cpu", copy=True) for name, state in states.items()}
        small = self.small(states)
        own |= shard_group.from_leader(lambda: {name: wholes[name] for name in small})
        for name, state_layout in self._divided(states).items():
            for shard_owner, at_owner, in_whole in self._moves(state_layout):
                values = wholes[name][:, in_whole] if shard_group.is_leader else shard_group.receive(0)
                if shard_owner == shard_group.rank:
                    own[name][:, at_owner] = values
                else:
                    shard_group.send(values, shard_owner)
        return own

    def _moves(self, state_layout: StateLayout | None) -> list[tuple[int, slice, slice]]:
        """Returns for each parameter its shard owner, its columns in that process's state, and its columns in the whole state.

        The leader gets all parameters, and any other process only its own. The order is the same, so sends and receives match.
        """
        shard_group = self._shard_group
        whole_columns, _ = columns(self._division.whole, state_layout)
        shard_owners = range(shard_group.size) if shard_group.is_leader else [shard_group.rank]
        moves = []
        for shard_owner in shard_owners:
            owners_columns, _ = columns(self._division.kept[shard_owner], state_layout)
            for key, at_owner in owners_columns.items():
                if key.parameter != FILLER:
                    moves.append((shard_owner, at_owner, whole_columns[key]))
        return moves
