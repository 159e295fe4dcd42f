"""Converts a strategy's saved states where that needs the running strategy, which has been rearranged and settled."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.driver.attachment import Attachment
from disttrain.migrations.retired_strategies import for_the_successor
from disttrain.migrations.whole_rounds import in_parts
from disttrain.strategies.optimizer_kind import is_known
from disttrain.strategies.roles import round_engine_of
from disttrain.strategies.rounds import InRounds
from disttrain.strategies.thin_link.strategy import ThinLink


def in_todays_layout(attached: Attachment, saved: Mapping[str, Tensor], arrangement: Mapping[str, int]) -> dict[str, Tensor]:
    """Returns the ``saved`` states of an earlier release. Those of another model stay as they are, for the caller to refuse."""
    strategy = attached.strategy
    world = attached.world
    engine = round_engine_of(strategy)
    states = dict(saved)
    if attached.weights.is_whole and any(state.is_complex() for state in states.values()):
        return attached.weights.as_reals(states)
    # Without "by_parts", each process of a host has saved the states of the whole model.
    if isinstance(engine, InRounds) and engine.has_parts and not arrangement.get("by_parts"):
        states = in_parts(engine, states)
    if world.shard_group.size > 1 and not world.elastic:  # such a worker gathered all payloads, and so was no server
        errors = {name: state for name, state in strategy.local.items() if name.startswith(SERVER_ERROR)}
        states = {name: torch.zeros_like(state) for name, state in errors.items()} | states
    return for_the_successor(strategy, states)


def after_restoring(attached: Attachment, driver: Mapping[str, Any]) -> None:
    """Lets refining begin at the restored weights, if the run has guessed its optimizer's kind and so may not have refined."""
    engine = round_engine_of(attached.strategy)
    if driver.get("kind_by_keys") and isinstance(engine, ThinLink) and not is_known(attached.optimizer):
        with attached.weights.live():
            engine._refined.begin_sums()
