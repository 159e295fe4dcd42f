"""Up to release 0.3.0, every worker of a group kept the states of its rounds for the whole model. It now keeps its part."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.core.parameters import Layout
from disttrain.strategies.local_updates.engine import LocalUpdates

States = dict[str, Tensor]


def in_parts(strategy: Any, saved: Mapping[str, Tensor]) -> States:
    """Returns the ``saved`` states in the layout of a strategy that has been rearranged and settled.

    States of another model stay as they are, so that the caller refuses them.
    """
    live = strategy.shared | strategy.local
    states = dict(saved)
    try:
        is_local = isinstance(strategy, LocalUpdates)
        states = _of_local_updates(strategy, states, live) if is_local else _of_gossip(strategy, states)
    except (RuntimeError, KeyError):
        return dict(saved)
    return {name: torch.zeros_like(each) for name, each in live.items() if name.startswith(SERVER_ERROR)} | states


def _of_gossip(strategy: Any, states: States) -> States:
    for name in states.keys() & {"landed", "trigger_reference"}:
        states[name] = torch.cat([strategy.parts.own(each) for each in states[name].split(strategy.layout.d, dim=1)], dim=1)
    return states


def _of_local_updates(strategy: LocalUpdates, states: States, live: States) -> States:
    sizes = [fragment.layout.d for fragment in strategy.fragments]
    for name in states.keys() & {"landed", "sent"}:
        pairs = zip(strategy.parts, states[name].split(sizes, dim=1), strict=True)
        states[name] = torch.cat([parts.own(each) for parts, each in pairs], dim=1)
    feedback = strategy.config.feedback.fitted_to(strategy.config.compressor)
    for fragment, parts in zip(strategy.fragments, strategy.parts, strict=True) if strategy.config.compresses else ():
        suffix = f".{fragment.number}"
        old = {name.removesuffix(suffix): states.pop(name) for name in list(states) if name.endswith(suffix)}
        vectors = {kind: _unpacked(old[kind], fragment.layout) for kind in feedback.local + feedback.shared}
        if SERVER_ERROR in old:  # the worker makes up for it by its own state, as ``ServerErrors.restore`` does
            error = _spread(strategy, old[SERVER_ERROR], fragment.layout)
            for kind, sign in (dict.fromkeys(feedback.means, -1) or {"error": 1}).items():
                vectors[kind].add_(error, alpha=sign * strategy.between.size)
        states |= {name: each for name, each in live.items() if name.endswith(suffix)}  # PowerSGD's factors begin anew
        states |= {kind + suffix: parts.own(vector) for kind, vector in vectors.items()}
        states[f"exchanges{suffix}"] = old["exchanges"]
    return states


def _unpacked(state: Tensor, layout: Layout) -> Tensor:
    vector = state.new_zeros(len(state), layout.d)
    for param, entries in zip(layout.params, state.split([param.numel for param in layout.params], dim=1), strict=True):
        param.flat(vector).copy_(entries)
    return vector


def _spread(strategy: LocalUpdates, error: Tensor, layout: Layout) -> Tensor:
    """Returns a server's error as a vector, with zeros where other hosts serve."""
    hosts, vector = strategy.between, error.new_zeros(1, layout.d)
    cuts = [strategy.config.compressor.parts(param.shape, hosts.size) for param in layout.params]
    for param, parts, own in zip(layout.params, cuts, error.split([parts.numel for parts in cuts], dim=1), strict=True):
        param.flat(vector).copy_(parts.alone(own, hosts.rank))
    return vector
