"""The reference of a sharded model, which cannot be copied. It is the same module, with the first values of what is trained."""

import copy
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from disttrain.core.parameters import output_layer, reshard, shard_of, sharded_parts, training_mode
from disttrain.tasks.objectives.logits import Layer, hidden_states


class ShardedReference:
    """Keeps a copy of this process's trained shards, and of the buffers that a state dict has.

    All processes must call it, and never between a forward and its backward.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        reshard(module)
        self._trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._others = [shard_of(parameter).clone() for parameter in self._trained]
        stored = module.state_dict().keys()
        self._buffers = {name: each.clone() for name, each in module.named_buffers(remove_duplicate=False) if name in stored}

    def __call__(self, inputs: Tensor) -> Tensor:
        with self._as_at_first():
            return self._module(inputs)

    def hidden_states(self, tokens: Tensor) -> tuple[Tensor, Layer]:
        """Returns them with a copy of the output layer, which FSDP keeps whole only during the call."""
        with self._as_at_first():
            hidden, layer = hidden_states(self._module, tokens)
            return hidden, copy.deepcopy(layer)

    @property
    def can_copy_output_layer(self) -> bool:
        """Whether that layer is outside all blocks. FSDP leaves only such parameters whole after a forward."""
        blocks = (part for part in sharded_parts(self._module) if part is not self._module)
        layer = output_layer(self._module)
        return layer is not None and not any(layer in block.modules() for block in blocks)

    @contextmanager
    def _as_at_first(self) -> Iterator[None]:
        self._swap()
        try:
            with torch.no_grad(), training_mode(self._module, False):
                yield
        finally:
            self._swap()

    def _swap(self) -> None:
        reshard(self._module)
        torch.clear_autocast_cache()  # type: ignore[attr-defined]  # it has rounded copies of the other values
        for number, parameter in enumerate(self._trained):
            shard, values = shard_of(parameter), self._others[number]
            self._others[number] = shard.clone()
            shard.copy_(values)
        for name, values in self._buffers.items():
            self._buffers[name] = self._module.get_buffer(name)
            owner, _, attribute = name.rpartition(".")
            setattr(self._module.get_submodule(owner), attribute, values)
