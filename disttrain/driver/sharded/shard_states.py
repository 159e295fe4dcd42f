"""Saves and restores the state of a strategy that works on a process's own shards.

Under the reducer ``two_phase``, each host also keeps a server error (`compression/feedback/server_errors.py`).
"""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from disttrain.compression.feedback.states import is_expendable
from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.driver.sharded.state import SPREAD_SERVER_ERROR, SavedStates, state_name
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import HasStatesByParameter


class StateOfShards:
    """The state of a ``strategy`` that has begun on a process's own shards. Its states have the names of `state.py`.

    It does for shards what ``DividedState`` does for whole parameters. States that training rebuilds within a few steps may begin
    anew from zero.
    """

    def __init__(self, strategy: Strategy, part: OwnShards) -> None:
        self._strategy = strategy
        self._part = part

    def small(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the counters and flags. All other states are saved by :meth:`parameter_states`."""
        return {name: state for name, state in states.items() if not (state.is_floating_point() or is_expendable(name))}

    def _of_this_process(self) -> dict[str, Tensor]:
        """Returns the expendable states, undivided. Their names match again only in a host with as many processes."""
        shard_group = self._part.shard_group
        states = self._strategy.local
        return {
            f"{name} of process {shard_group.rank} of {shard_group.size}": state
            for name, state in states.items()
            if is_expendable(name)
        }

    def _by_parameter(self) -> dict[str, dict[str, Tensor]]:
        """Returns tensors ``[1, entries of the shard]``, by the kind of state and then by the parameter's name."""
        return self._strategy.states_by_parameter() if isinstance(self._strategy, HasStatesByParameter) else {}

    def parameter_states(self) -> dict[str, Tensor]:
        """Returns the states of this process's shards. All processes' states of one name, concatenated, cover a parameter."""
        parameter_states: dict[str, Tensor] = {}
        for kind, states in self._by_parameter().items():
            saved_kind = SPREAD_SERVER_ERROR if kind == SERVER_ERROR else kind
            parameter_states |= {state_name(saved_kind, name): state for name, state in states.items()}
        return parameter_states | self._of_this_process()

    def own_parameter_states(self, saved: SavedStates) -> dict[str, Tensor]:
        """Cuts this process's entries out of the states that any number of processes have ``saved``."""
        kinds = [kind for kind in self._by_parameter() if kind != SERVER_ERROR]
        names = {state_name(kind, name): name for kind in kinds for name in self._part.fsdp_modules}
        parameter_states = {key: self._own_entries(name, saved[key]) for key, name in names.items() if key in saved}
        return parameter_states | {name: saved[name][0] for name in self._of_this_process() if name in saved}

    def restore_parameter_states(self, parameter_states: Mapping[str, Tensor]) -> None:
        """Hands the restored :meth:`parameter_states` back to the strategy, of whose states they may be copies."""
        if not isinstance(self._strategy, HasStatesByParameter):
            return
        names = list(self._part.fsdp_modules)
        suffix = state_name("", names[0])
        kinds = [key.removesuffix(suffix) for key in parameter_states if key.endswith(suffix)]
        self._strategy.load_states({kind: {name: parameter_states[state_name(kind, name)] for name in names} for kind in kinds})

    def server_errors(self, saved: SavedStates) -> dict[str, Tensor]:
        """Returns the ``saved`` server errors for this process's shards, by parameter. Those not saved are left out.

        Each is spread: it has its shard's size, with zeros in the slices that other hosts average.
        """
        errors = {}
        world = self._strategy.world
        for param in self._part.whole(self._part.layout).params:
            spread = saved.get(state_name(SPREAD_SERVER_ERROR, param.name))
            if spread:
                errors[param.name] = self._own_entries(param.name, spread)
                continue
            shards = saved.get(state_name(SERVER_ERROR, param.name))
            if shards:  # saved by a shard owner, as only this host's slice; alone() pads that with zeros
                parts = self._strategy.config.compressor.parts(param.shape, world.size)
                errors[param.name] = self._own_entries(param.name, [parts.alone(shards[0], world.rank)])
        return errors

    def _own_entries(self, name: str, shards: Sequence[Tensor]) -> Tensor:
        """Returns the columns of this process's shard from the concatenated ``shards``, without concatenating all of them."""
        whole = self._part.model.trained[name]
        shard_group = self._part.shard_group
        rows_per_shard = math.ceil(len(whole) / shard_group.size)  # as FSDP cuts; the last shards may be shorter
        entries_per_shard = rows_per_shard * whole.shape[1:].numel()
        start = shard_group.rank * entries_per_shard
        own = []
        for shard in shards:
            own.append(shard[:, max(start, 0) : max(start + entries_per_shard, 0)])
            start -= shard.shape[1]  # now it counts from the next shard's first column
        return torch.cat(own, dim=1)
