"""Up to 0.3.0, one complex parameter made the whole flat vector complex. Now each has pairs of reals in a real vector."""

from collections.abc import Mapping

import torch
from torch import Tensor

from disttrain.core.parameters import ParameterVector, alignment_of


def as_pairs(states: Mapping[str, Tensor], vector: ParameterVector) -> dict[str, Tensor]:
    """Converts those of the ``states`` that are complex vectors ``[..., d]`` to the layout of ``vector``."""
    return {name: _converted(state, vector) if state.is_complex() else state for name, state in states.items()}


def _converted(state: Tensor, vector: ParameterVector) -> Tensor:
    alignment = alignment_of(state.dtype)
    sizes = [-(-parameter.numel() // alignment) * alignment for parameter in vector.parameters.values()]
    if state.shape[-1:] != (sum(sizes),):
        return state
    converted = state.real.new_zeros(*state.shape[:-1], vector.layout.d)
    for unit, padded in zip(vector.layout.units, state.split(sizes, dim=-1), strict=True):
        parameter = vector.parameters[unit.name]
        values = padded[..., : parameter.numel()]
        unit.flat(converted).copy_(torch.view_as_real(values).flatten(-2) if parameter.is_complex() else values.real)
    return converted
