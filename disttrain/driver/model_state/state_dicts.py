"""Serves ``module.state_dict()`` while a strategy is attached.

As in torch, the tensors of a state dict share memory with the weights: they follow training, and a write reaches the model at
once. For a strategy's vector, this file notices such a write. Only a state dict that is taken inside ``exported()`` keeps its
values, because under rounds the module has them only there.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import is_sharded
from disttrain.core.parameters import ParameterVector
from disttrain.core.wrapping import UncopiedHook, replaced
from disttrain.worlds.world import CPU


def keep_writes(own: Tensor, shown: Tensor, now: Tensor) -> None:
    """Copies into ``own`` the entries that a script has written: the entries in which ``now`` differs from ``shown``.

    ``own`` has a parameter's real values, and ``shown`` the values that the script was given in their place.
    """
    written = (now != shown) & ~now.isnan()
    if 2 * int(written.sum()) > now.numel():  # a load, of which some entries may be equal by chance
        own.copy_(now)
    else:
        own[written] = now[written]


@contextmanager
def preserving_state_dicts(module: nn.Module, weights: Iterable[Tensor] = ()) -> Iterator[None]:
    """Context at whose end the state dicts that were taken in it, and are still held, get memory of their own.

    That concerns all shards, and the whole ``weights``.
    """
    taken: list[ref[Any]] = []

    def note_views(module: nn.Module, state_dict: dict[str, Any], *_: Any) -> None:
        views = (value for value in state_dict.values() if isinstance(value, Tensor) and not isinstance(value, nn.Parameter))
        taken.extend(map(ref, views))

    hook = module.register_state_dict_post_hook(UncopiedHook(note_views))
    try:
        yield
    finally:
        hook.remove()
        held = [tensor for weak in taken if (tensor := weak()) is not None]
        plain = [weight.detach() for weight in weights] if held else []
        kinds = {type(weight) for weight in plain}
        addresses = {weight.data_ptr() for weight in plain}
        copies: dict[tuple[int, torch.Size], Tensor] = {}  # tied parameters stay tied
        for tensor in held:
            if is_sharded(tensor):
                tensor._local_tensor = tensor._local_tensor.clone()
            elif type(tensor) in kinds and tensor.layout == torch.strided and tensor.data_ptr() in addresses:
                tensor.data = copies.setdefault((tensor.data_ptr(), tensor.shape), tensor.clone())


class StateDicts:
    """Tracks the tensors that ``module.state_dict()`` returns for the parameters of ``vector``, until :meth:`close`.

    ``vector`` is the flat buffer in which the strategy sees the trained parameters. The driver calls the methods from the
    training thread, and the hook runs in whichever thread calls ``state_dict()``. There is no lock.
    """

    def __init__(self, module: nn.Module, vector: ParameterVector) -> None:
        self._vector = vector
        self._versions: list[tuple[ref[Tensor], int]] = []  # of the tensors that were handed out
        self._is_temporary = False
        self._is_for_a_file = False
        self._hook = module.register_state_dict_post_hook(UncopiedHook(self._after_state_dict))

    def close(self) -> None:
        self._hook.remove()

    @property
    def were_written(self) -> bool:
        """Whether the script has written weights through a state dict that it still holds, since the weights last moved."""
        return any(tensor._version != version for tensor, version in self._held())

    def forget_writes(self) -> None:
        """Runs before a step or an exchange moves the weights."""
        self._versions = [(ref(tensor), tensor._version) for tensor, _ in self._held()]

    def _held(self) -> list[tuple[Tensor, int]]:
        tensors = [(weak(), version) for weak, version in self._versions]
        return [(tensor, version) for tensor, version in tensors if tensor is not None]

    @contextmanager
    def of_temporary_weights(self) -> Iterator[None]:
        """Context in which the module has temporary weights, such as the workers' common model inside ``exported()``.

        A state dict that is taken here keeps the temporary values afterwards, and so do views of its tensors. For that, the first
        ``state_dict()`` gives the parameters new memory. At the end, the parameters point into the vector again, and the state
        dict alone has the new memory.
        """
        try:
            with replaced(self, "_is_temporary", True):
                yield
        finally:
            self._vector.restore_memory()

    @contextmanager
    def for_a_file(self) -> Iterator[None]:
        """Context in which a state dict is only saved. It has contiguous copies in the host's memory, as safetensors needs."""
        with replaced(self, "_is_for_a_file", True):
            yield

    def _after_state_dict(self, module: nn.Module, state_dict: dict[str, Any], *_: Any) -> None:
        """Replaces the trained weights in a new state dict, which it finds by their addresses."""
        parameters = {parameter.data_ptr(): parameter for parameter in self._vector.parameters.values()}
        kinds = {type(parameter.detach()) for parameter in parameters.values()}
        tensors: dict[int, Tensor] = {}  # tied parameters stay tied
        for name, value in state_dict.items():
            is_detached_tensor = type(value) in kinds and not isinstance(value, nn.Parameter)
            if not is_detached_tensor or value.layout != torch.strided or not value.numel():
                continue
            address = value.data_ptr()
            if address in parameters and value.shape == parameters[address].shape:
                if address not in tensors:
                    with torch.inference_mode(False):
                        tensors[address] = self._tensor_for(parameters[address])
                state_dict[name] = tensors[address]

    def _tensor_for(self, parameter: Tensor) -> Tensor:
        """Returns the tensor that a new state dict gets for ``parameter``. Only outside the two contexts above is it tracked."""
        if self._is_for_a_file:
            return parameter.detach().to(CPU, copy=True, memory_format=torch.contiguous_format)
        if self._is_temporary:
            if self._vector.is_in_vector(parameter):
                parameter.data = parameter.data.clone()
            return parameter.detach()
        tensor = parameter.data  # it has a version counter of its own, which no optimizer increments
        self._versions.append((ref(tensor), tensor._version))
        return tensor
