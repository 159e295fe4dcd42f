"""The reference model for preference training under FSDP.

A sharded model cannot be copied. So its reference is the same module, with the initial values swapped in for each call.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import fsdp_modules_of, reshard, shard_of
from disttrain.core.modules import output_layer, training_mode
from disttrain.tasks.objectives.logits import Layer, hidden_states


class ShardedReference:
    """Keeps the initial values of this process's trained shards, and of the buffers that are in the state dict.

    All processes must call the reference together, and never between the model's forward and its backward.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        reshard(module)
        self._trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._swapped_out = [shard_of(parameter).clone() for parameter in self._trained]
        stored = module.state_dict().keys()
        self._buffers = {name: each.clone() for name, each in module.named_buffers(remove_duplicate=False) if name in stored}

    def __call__(self, inputs: Tensor) -> Tensor:
        with self._with_initial_values():
            return self._module(inputs)

    def hidden_states(self, tokens: Tensor) -> tuple[Tensor, Layer]:
        """Returns the hidden states and a copy of the output layer, which FSDP keeps unsharded only during the call."""
        with self._with_initial_values():
            hidden, layer = hidden_states(self._module, tokens)
            return hidden, copy.deepcopy(layer)

    @property
    def can_copy_output_layer(self) -> bool:
        """Whether the output layer is outside all blocks. FSDP leaves only such parameters unsharded after a forward."""
        blocks = (part for part in fsdp_modules_of(self._module) if part is not self._module)
        layer = output_layer(self._module)
        return layer is not None and not any(layer in block.modules() for block in blocks)

    @contextmanager
    def _with_initial_values(self) -> Iterator[None]:
        self._swap()
        try:
            with torch.no_grad(), training_mode(self._module, False):
                yield
        finally:
            self._swap()

    def _swap(self) -> None:
        reshard(self._module)
        torch.clear_autocast_cache()  # type: ignore[attr-defined]  # it holds 16-bit copies of the old values
        for number, parameter in enumerate(self._trained):
            shard, values = shard_of(parameter), self._swapped_out[number]
            self._swapped_out[number] = shard.clone()
            shard.copy_(values)
        for name, values in self._buffers.items():
            self._buffers[name] = self._module.get_buffer(name)
            owner, _, attribute = name.rpartition(".")
            setattr(self._module.get_submodule(owner), attribute, values)
