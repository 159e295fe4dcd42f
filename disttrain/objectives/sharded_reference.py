"""The reference of a sharded model, which cannot be copied. It is the same module, with the first values of what is trained."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from disttrain.objectives.logits import Layer, hidden_states
from disttrain.parameters import output_layer, reshard, shard_of, training_mode


class ShardedReference:
    """Keeps a copy of this process's trained shards. All processes must call it, and never between a forward and its backward."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        reshard(module)
        self._trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._others = [shard_of(parameter).clone() for parameter in self._trained]

    def __call__(self, inputs: Tensor) -> Tensor:
        with self._as_at_first():
            return self._module(inputs)

    def hidden_states(self, tokens: Tensor) -> tuple[Tensor, Layer]:
        """Returns them with a copy of the linear output layer, which FSDP keeps whole only during the call."""
        with self._as_at_first():
            hidden, layer = hidden_states(self._module, tokens)
            assert isinstance(layer, nn.Linear)
            copies = {name: parameter.detach().clone() for name, parameter in layer.named_parameters()}
        return hidden, partial(F.linear, **copies)

    @property
    def has_a_plain_output_layer(self) -> bool:
        return type(output_layer(self._module)) is nn.Linear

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
