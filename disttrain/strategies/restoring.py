"""Restores a strategy's saved states, for every entry point: it checks that they fit, and copies them into the live tensors."""

from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.feedback.states import is_expendable
from disttrain.core.errors import UserError
from disttrain.core.tensors import first_difference
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import HasArrangement, report_lost_errors, rounds_of

States = Mapping[str, Tensor]
OTHER_STATE = "the state is of another model or strategy: {name} is {there} in it, and {here} here"


def rearrange(strategy: Strategy, saved: dict[str, Any], num_workers: int | None = None) -> None:
    """Gives the strategy's state the shapes that it had with the driver's ``saved`` state. All workers must call it.

    These shapes follow from the strategy's *arrangement*: what it has chosen by itself, such as the size of its groups.
    ``num_workers`` is the saved run's number of workers, if that may differ from this run's.
    """
    if isinstance(strategy, HasArrangement):
        arrangement = dict(saved.get("arrangement", {}))
        if num_workers is not None:
            arrangement["workers"] = num_workers
        strategy.rearrange(arrangement)


@torch.no_grad()
def restore_states(
    strategy: Strategy,
    saved: States,
    live: Callable[[], States] | None = None,
    refusal: str = OTHER_STATE,
    only_what_fits: bool = False,
) -> States:
    """Copies the ``saved`` states into the strategy's. If they do not fit, it raises a UserError, and changes nothing.

    A state that is cheap to lose (expendable) becomes zero if it is missing or does not fit. Returns what was copied.

    Args:
        live: returns the tensors to restore; by default, all of the strategy's.
        refusal: the error's message.
        only_what_fits: leaves the other states as they are, for ``Strategy.adopt``, because the workers have changed.
    """

    def present() -> States:
        return strategy.shared | strategy.local if live is None else live()

    before = present()
    values: States
    if only_what_fits:
        values = {name: saved[name] for name in before if _fits(before[name], saved.get(name))}
    else:
        values = _checked(before, saved, rounds_of(strategy).optional_state, refusal)
    for name, value in values.items():
        before[name].copy_(value)
    for name, tensor in present().items():
        if name not in before and _fits(tensor, saved.get(name)):  # a restored state has just created it
            tensor.copy_(saved[name])
    return values


def refuse_other_states(live: States, saved: States, refusal: str) -> None:
    difference = first_difference(live, saved)
    if difference:
        name, here, there = difference
        raise UserError(refusal.format(name=name, here=here, there=there))


def _checked(live: States, saved: States, optional: Collection[str], refusal: str) -> States:
    """Returns a value for each of the ``live`` tensors. An ``optional`` one may be missing on either side."""
    values = {name: state for name, state in saved.items() if not is_expendable(name) or _fits(live.get(name), state)}
    lost = {name: torch.zeros_like(state) for name, state in live.items() if is_expendable(name) and name not in values}
    values |= lost
    left_out = {name for name in optional if name not in live or name not in values}
    values = {name: value for name, value in values.items() if name not in left_out}
    refuse_other_states({name: state for name, state in live.items() if name not in left_out}, values, refusal)
    report_lost_errors(lost)
    return values


def _fits(one: Tensor | None, other: Tensor | None) -> bool:
    return one is not None and other is not None and one.shape == other.shape
