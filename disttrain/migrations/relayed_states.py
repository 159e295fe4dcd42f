"""Up to format 7 of ``attach``'s state, a process of a sharded host kept the strategy's states of some whole parameters.

Among equal hosts it now keeps those of its own shards. The processes of a host convert their states together.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.core.parameters import Layout, alignment_of, lay_out
from disttrain.driver.sharded.division import Division
from disttrain.driver.sharded.owners import copy_to_shards
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.fragments import fragments_of
from disttrain.strategies.roles import HasStatesByParameter

LIKE_THE_VECTOR = ("trial", "landed")


def take_relayed_states(strategy: Strategy, part: OwnShards, saved: Mapping[str, Tensor]) -> None:
    """Copies this host's ``saved`` floats into the strategy's states. All of its processes must call it."""
    if not isinstance(strategy, HasStatesByParameter):
        return
    alignment = alignment_of(part.model.like.dtype)
    whole = lay_out(list(part.model.trained.items()), alignment)
    division = Division(whole, fragments_of(whole, 1, 1), part.shard_group.size, alignment)
    owned, states = division.layout_at(part.shard_group.rank), strategy.states_by_parameter()
    if differing := (states.keys() ^ {name for name, each in saved.items() if each.is_floating_point()}) - {SERVER_ERROR}:
        raise ValueError(f"the state is of another strategy: only one of the two has {min(differing)}")
    for kind in sorted(states.keys() & saved.keys()):
        vector = _as_a_vector(strategy, kind, saved[kind], owned)
        if part.shard_group.any(vector is None):
            raise ValueError(f"the state is of another model or strategy: {kind} has another size in it")
        assert vector is not None
        shards = {param.name: vector.new_empty(param.shape, device=part.x.device) for param in part.layout.params}
        copy_to_shards(part.model, division.slices, vector.to(part.x.device), shards)
        for name, state in states[kind].items():
            state.copy_(shards[name].view(state.shape))
    strategy.load_states(states)
    if SERVER_ERROR in states.keys() & saved.keys():
        strategy.load_server_errors(states[SERVER_ERROR])


def _as_a_vector(strategy: Strategy, kind: str, state: Tensor, owned: Layout) -> Tensor | None:
    """Lays a state out as the vector of the ``owned`` parameters; None if it cannot be theirs."""
    if kind in LIKE_THE_VECTOR:
        return state if state.shape == (1, owned.d) else None
    is_cut, world = kind == SERVER_ERROR, strategy.world
    cuts = [strategy.config.compressor.parts(param.shape, world.size if is_cut else 1) for param in owned.params]
    if state.shape != (1, sum(parts.numel for parts in cuts)):
        return None
    vector = torch.zeros(1, owned.d, dtype=state.dtype, device="cpu")
    for param, parts, own in zip(owned.params, cuts, state.split([parts.numel for parts in cuts], dim=1), strict=True):
        param.flat(vector).copy_(parts.alone(own, world.rank if is_cut else 0))
    return vector
