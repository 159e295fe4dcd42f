"""The hooks by which Muon, SOAP and COSMOS save and load their state through torch's ``state_dict()``.

They keep the state in float32, check that a loaded state fits, and convert the state of sharded matrices to DTensors and back.

Under FSDP, one process, a matrix's owner, holds its whole state, and the others hold empty tensors. An entry is one named tensor
of a parameter's state, such as "momentum".
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.modules import named
from disttrain.optim.host_rows import HostRows
from disttrain.optim.matrices import ADAMW, MatrixBlock
from disttrain.optim.sharded_matrices import ShardedMatrices
from disttrain.worlds.shards import placed_like

Shapes = Mapping[MatrixBlock, Mapping[str, tuple[int, ...]]]
"""The full shape of each entry of each sharded block."""


class StateHooks:
    """The hooks for one call of an optimizer's ``state_dict()`` or ``load_state_dict()``.

    They run inside that call. With sharded matrices they use collectives, so all processes must make the call.
    """

    def __init__(
        self,
        groups: list[dict[str, Any]],
        state: Mapping[Tensor, Mapping[str, Tensor]],
        sharded: ShardedMatrices,
        host_rows: HostRows,
        shapes: Shapes,
    ) -> None:
        self._groups = groups
        self._own = dict(state)  # as it is before the call
        self._parameters = [parameter for group in self._groups for parameter in group["params"]]
        self._sharded = sharded
        self._host_rows = host_rows
        self._shapes = shapes
        self._owners_entries: dict[tuple[Tensor, str], tuple[MatrixBlock, tuple[int, ...]]] = {
            (block.parameter, block.key(entry)): (block, shape) for block in shapes for entry, shape in shapes[block].items()
        }
        self._saved: dict[Tensor, Any] = {}

    def after_saving(self, _: Optimizer, packed: dict[str, Any]) -> None:
        """Replaces the state that only a matrix's owner has by DTensors, of which every process has a shard."""
        states = packed["state"]
        numbers = {parameter: number for number, parameter in enumerate(self._parameters)}
        for block, shapes in self._shapes.items():
            state = states[numbers[block.parameter]]
            if block in self._host_rows:
                saved = self._host_rows.saved(block, state, shapes)
            else:
                by_key = {block.key(entry): shape for entry, shape in shapes.items()}
                saved = {key: self._sharded.for_saving(block, state[key], shape) for key, shape in by_key.items()}
            states[numbers[block.parameter]] = state | saved

    def before_loading(self, _: Optimizer, given: dict[str, Any]) -> dict[str, Any]:
        """Checks the given state, and hides it from torch, which would round it. :meth:`after_loading` then loads it."""
        numbers = [number for group in given["param_groups"] for number in group["params"]]
        # Not strict: if the groups differ in number or size, torch raises its own error after this hook.
        self._saved = dict(zip(self._parameters, map(given["state"].get, numbers), strict=False))
        for group, other in zip(self._groups, given["param_groups"], strict=False):
            if other.get("algorithm") != group["algorithm"]:  # state of the same name may mean something else
                raise ValueError(f"the state is of {other.get('algorithm')!r}, this optimizer's of {group['algorithm']!r}")
            for name, parameter in named(group):
                # A missing state (None) starts from zeros. An empty one of a trained matrix is refused: under
                # optimizer.sharding, it means that another worker had the state.
                saved = self._saved.get(parameter)
                is_trained_matrix = parameter.requires_grad and group["algorithm"] != ADAMW
                if saved or (saved is not None and is_trained_matrix):
                    self._check_fits(name, parameter)
        return given | {"state": {}}

    def after_loading(self, optimizer: Optimizer) -> None:
        """Copies the state that :meth:`before_loading` has hidden into the optimizer, in the optimizer's own dtypes."""
        for group, old in zip(optimizer.param_groups, self._groups, strict=True):
            group.update({key: value for key, value in old.items() if key not in group})  # settings newer than the state
        for parameter in self._saved:
            optimizer.state[parameter] = {entry: self._loaded(parameter, entry) for entry in self._own[parameter]}

    def _check_fits(self, name: str, parameter: Tensor) -> None:
        saved = self._saved[parameter]
        for entry in self._own[parameter]:
            if entry not in saved:
                raise ValueError(
                    f"{name}: the state to load has no {entry}; was it saved with another split, or with optimizer.sharding?"
                )
            shape = list(torch.as_tensor(saved[entry]).shape)  # a step may be a number, as in old torch
            own = list(self._shape_of(parameter, entry))
            if shape != own:
                raise ValueError(f"{name}: the state to load has {entry} {shape} where this optimizer has {own}")

    def _shape_of(self, parameter: Tensor, entry: str) -> Sequence[int]:
        block_and_shape = self._owners_entries.get((parameter, entry))
        return block_and_shape[1] if block_and_shape else self._own[parameter][entry].shape

    def _loaded(self, parameter: Tensor, entry: str) -> Tensor:
        own = self._own[parameter][entry]
        if not self._saved[parameter]:
            return torch.zeros_like(own)
        given = torch.as_tensor(self._saved[parameter][entry])
        if (parameter, entry) in self._owners_entries:
            block, _ = self._owners_entries[parameter, entry]
            return self._sharded.from_saved(block, given, own)
        return placed_like(given, own).to(own.device, own.dtype, copy=True)
