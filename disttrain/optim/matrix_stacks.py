"""Stacks weight matrices of one shape to ``[k, m, n]``, so that ``MatrixOptimizer`` computes them with the same kernels.

The optimizer keeps its state by parameter, as torch does. So every step stacks the state anew, and writes it back.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor

from disttrain.optim.matrices import MatrixBlock, state_dtype

OptimizerState = Mapping[Tensor, dict[str, Tensor]]
"""The type of ``Optimizer.state``."""


class MatrixStack(NamedTuple):
    """Blocks of one parameter ``group`` that are computed together. All have made ``num_steps`` steps so far."""

    blocks: list[MatrixBlock]
    group: dict[str, Any]
    num_steps: int

    def join_gradients(self, gradients: Mapping[MatrixBlock, Tensor]) -> Tensor:
        dtype = state_dtype(self.blocks[0].parameter)
        return _stacked([gradients[block].to(dtype) for block in self.blocks])

    def read_state(self, state: OptimizerState, entry: str) -> Tensor:
        """Returns the blocks' stacked ``entry``, such as "momentum". It is a copy if there are several blocks."""
        return _stacked([as_matrices(state[block.parameter][block.key(entry)]) for block in self.blocks])

    def write_state(self, state: OptimizerState, entry: str, stacked: Tensor) -> None:
        """The reverse of :meth:`read_state`. It copies nothing if the state was updated in place."""
        for block, new in self.by_block(stacked):
            held = state[block.parameter][block.key(entry)]
            if held.data_ptr() != new.data_ptr():
                held.copy_(new.view(held.shape))

    def by_block(self, stacked: Tensor) -> Iterator[tuple[MatrixBlock, Tensor]]:
        """Pairs each block with its view ``[count, ...]`` of a ``stacked`` tensor."""
        return zip(self.blocks, stacked.split([block.num_matrices for block in self.blocks]), strict=True)


class _Kind(NamedTuple):
    """The properties in which the blocks of a stack must agree."""

    num_steps: int
    group_id: int
    matrix_shape: tuple[int, int]
    dtype: torch.dtype
    device: torch.device


def stacks_of(
    blocks: Iterable[MatrixBlock], groups: Mapping[MatrixBlock, dict[str, Any]], state: OptimizerState, max_entries: int
) -> Iterator[MatrixStack]:
    """Sorts ``blocks`` into stacks of at most ``max_entries`` entries. A larger block is a stack of its own."""
    by_kind: dict[_Kind, list[MatrixBlock]] = {}
    for block in blocks:
        num_steps = int(state[block.parameter][block.key("step")])
        kind = _Kind(num_steps, id(groups[block]), block.matrix_shape, block.parameter.dtype, block.parameter.device)
        by_kind.setdefault(kind, []).append(block)
    for kind, members in by_kind.items():
        largest = max(prod(block.shape) for block in members)
        blocks_per_stack = max(1, max_entries // largest)
        for start in range(0, len(members), blocks_per_stack):
            yield MatrixStack(members[start : start + blocks_per_stack], groups[members[0]], kind.num_steps)


def as_matrices(x: Tensor) -> Tensor:
    """Reshapes ``[..., m, n]`` to ``[count, m, n]``."""
    return x.reshape(-1, *x.shape[-2:])


def _stacked(parts: Sequence[Tensor]) -> Tensor:
    """Joins parts ``[count, ...]`` to one tensor ``[sum of counts, ...]``; a single part is not copied."""
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))
