"""Up to 0.3.0, one complex parameter made the whole flat vector complex. Now each has pairs of reals in a real vector."""

from collections.abc import Mapping

import torch
from torch import Tensor

from disttrain.core.parameters import Layout, alignment_of


def as_pairs(states: Mapping[str, Tensor], parameters: Mapping[str, Tensor], layout: Layout) -> dict[str, Tensor]:
    """Converts those of the ``states`` that are complex vectors ``[..., d]`` to the ``layout`` of the ``parameters``."""
    return {name: _converted(state, parameters, layout) if state.is_complex() else state for name, state in states.items()}


def _converted(state: Tensor, parameters: Mapping[str, Tensor], layout: Layout) -> Tensor:
    alignment = alignment_of(state.dtype)
    sizes = [-(-parameter.numel() // alignment) * alignment for parameter in parameters.values()]
    if state.shape[-1:] != (sum(sizes),):
        return state
    converted = state.real.new_zeros(*state.shape[:-1], layout.d)
    for param, padded in zip(layout.params, state.split(sizes, dim=-1), strict=True):
        parameter = parameters[param.name]
        values = padded[..., : parameter.numel()]
        param.flat(converted).copy_(torch.view_as_real(values).flatten(-2) if parameter.is_complex() else values.real)
    return converted
