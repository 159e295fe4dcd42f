"""Saves and restores the state of a strategy such as ``auto`` in one process of a sharded model.

Such a strategy makes rounds itself, on the whole parameters that this process owns. It leaves gradients to another strategy, its
delegate, which works on this process's FSDP shards. The strategy's state includes the delegate's, under names with ``PREFIX``.
Each method here splits the names by that prefix, and lets the matching class handle each half.

`attachment.py` is the caller. As in `state.py`, states are saved parameter by parameter, except for the small ones.
"""

from collections.abc import Callable

from torch import Tensor

from disttrain.driver.sharded.division import Division
from disttrain.driver.sharded.shard_states import StateOfShards
from disttrain.driver.sharded.state import DividedState, SavedStates, States
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import DelegatesGradients, StateLayout

PREFIX = DelegatesGradients.PREFIX


class StateWithADelegate(DividedState):
    """Divides the delegate's states by :class:`StateOfShards`, and all others as the base class does."""

    def __init__(self, strategy: Strategy, division: Callable[[], Division], shards: OwnShards) -> None:
        super().__init__(strategy, division, shards.shard_group)
        self._shards = shards

    @property
    def _of_the_delegate(self) -> StateOfShards:
        assert isinstance(self._strategy, DelegatesGradients)
        # Without a delegate, a bare Strategy stands in, which has no state.
        return StateOfShards(self._strategy.delegate or Strategy(), self._shards)

    def _divided(self, states: States) -> dict[str, StateLayout | None]:
        """Hides the delegate's states from the base class, which would divide them by shard owners."""
        return super()._divided(_of_rounds(states))

    def small(self, states: States) -> dict[str, Tensor]:
        of_gradients = {name: state for name, state in states.items() if name.startswith(PREFIX)}
        return super().small(_of_rounds(states)) | self._of_the_delegate.small(of_gradients)

    def parameter_states(self) -> dict[str, Tensor]:
        return super().parameter_states() | _prefixed(self._of_the_delegate.parameter_states())

    def own_parameter_states(self, saved: SavedStates) -> dict[str, Tensor]:
        of_rounds = {name: parameter_states for name, parameter_states in saved.items() if not name.startswith(PREFIX)}
        of_gradients = {
            name.removeprefix(PREFIX): parameter_states for name, parameter_states in saved.items() if name.startswith(PREFIX)
        }
        return super().own_parameter_states(of_rounds) | _prefixed(self._of_the_delegate.own_parameter_states(of_gradients))

    def restore_parameter_states(self, parameter_states: States) -> None:
        of_gradients = {name.removeprefix(PREFIX): state for name, state in parameter_states.items() if name.startswith(PREFIX)}
        self._of_the_delegate.restore_parameter_states(of_gradients)


def _of_rounds(states: States) -> States:
    return {name: state for name, state in states.items() if not name.startswith(PREFIX)}


def _prefixed(parameter_states: States) -> dict[str, Tensor]:
    return {PREFIX + name: state for name, state in parameter_states.items()}
