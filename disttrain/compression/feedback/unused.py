"""Finds the parameters whose gradients are zero on all workers. DDP gives them none, so an exchange must leave them alone.

The answer stays on the device, as a mask, so the host does not wait for a GPU. ``CompressedMean`` asks for it before it sends.

A group of `compression/means/alike.py` has c vectors of d entries for each of the L workers in this process. A vector may join
several parameters (`compression/messages/stacks.py`). It is then cut into k equal blocks, so short that each lies in one
parameter, which this file calls its ``owner``. Otherwise, k is 1.
"""

from collections.abc import Mapping, Sequence
from math import gcd

import torch
from torch import Tensor

from disttrain.core.parameters import ParameterSlice
from disttrain.worlds.world import World


class UseMasks:
    """Makes the masks of an exchange. ``sizes`` maps a vector's name to the lengths of the parameters that it joins."""

    def __init__(self, sizes: Mapping[str, Sequence[int]]) -> None:
        self._sizes = {name: each for name, each in sizes.items() if len(each) > 1}
        self._owners: dict[tuple[str, ...], Tensor] = {}

    def of(self, lane: World, groups: Sequence[tuple[Sequence[ParameterSlice], Tensor]]) -> list[Tensor]:
        """Returns a mask ``[c, 1, k, 1]`` for each group's vectors ``[c, L, d]``: which of their k equal blocks are in use."""
        here = [self._used_here(params, x) for params, x in groups]
        anywhere = lane.mean(torch.cat(here).T)[0] > 0  # a collective, which all workers must reach
        used = anywhere.split([len(flags) for flags in here])
        masks = []
        for (params, x), flags in zip(groups, used, strict=True):
            owners = self._owners_of_blocks(params, x.device)
            by_block = flags if owners is None else flags[owners]
            masks.append(by_block.view(len(x), 1, -1, 1))
        return masks

    def _used_here(self, params: Sequence[ParameterSlice], x: Tensor) -> Tensor:
        """Returns floats ``[parameters, L]`` that are positive where a worker's gradient has an entry other than zero."""
        owners = self._owners_of_blocks(params, x.device)
        if owners is None:
            return x.any(-1).float()
        k = len(owners) // len(x)
        by_block = x.unflatten(-1, (k, -1)).any(-1).transpose(1, 2).flatten(0, 1).float()  # [c · k, L]
        num_parameters = sum(len(self._sizes_of(param)) for param in params)
        return by_block.new_zeros(num_parameters, x.shape[1]).index_add_(0, owners, by_block)

    def _owners_of_blocks(self, params: Sequence[ParameterSlice], device: torch.device) -> Tensor | None:
        """Returns ``[c · k]``, cached: each block's index among the group's parameters. None if each vector is one parameter."""
        names = tuple(param.name for param in params)
        if names not in self._owners and any(name in self._sizes for name in names):
            sizes = [size for param in params for size in self._sizes_of(param)]
            blocks_per_parameter = torch.tensor(sizes, device="cpu") // gcd(*sizes)
            # repeat_interleave() turns counts into indices: [2, 1] becomes [0, 0, 1].
            self._owners[names] = torch.repeat_interleave(blocks_per_parameter).to(device, non_blocking=True)
        return self._owners.get(names)

    def _sizes_of(self, param: ParameterSlice) -> Sequence[int]:
        return self._sizes.get(param.name, [param.numel])
