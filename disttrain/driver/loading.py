"""Notices weights that the script has written, so that they do not count as progress: the best ones, or those before a spike.

``load_state_dict`` counts at any time. Other writes, such as ``copy_``, count only between the last step and the end. During
training they are progress, as clamped weights must be: see ``constraints.py``.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.parameters import ParameterVector, checksum
from disttrain.worlds.world import CPU, MixingRound, World


class Written(IntEnum):
    NOTHING = 0
    IN_PLACE = 1
    LOADED = 2


class LoadWatch:
    """Watches the parameters of ``vector`` in ``module``, until :meth:`close`. ``before_load`` runs before they are written.

    It also gives the tensors of ``module.state_dict()`` memory of their own. So they keep their values if the strategy's exported
    weights were in the module only for a time.

    Attributes:
        loaded: whether :meth:`take_load` has found a load since :meth:`forget`.
    """

    def __init__(self, module: nn.Module, vector: ParameterVector, before_load: Callable[[], None]) -> None:
        self._vector = vector
        self._before_load = before_load
        self._checksum_before: int | None = None
        self.loaded = False
        self._device_of_copies: torch.device | None = None
        self._hooks = ExitStack()
        self._hooks.callback(module.register_state_dict_post_hook(_Hook(self._give_own_memory)).remove)
        watched = {id(parameter) for parameter in vector.parameters.values()}
        for part in module.modules():
            if any(id(parameter) in watched for parameter in part.parameters(recurse=False)):
                self._hooks.callback(part.register_load_state_dict_pre_hook(_Hook(self._note_load)).remove)  # type: ignore[no-untyped-call]

    def close(self) -> None:
        self._hooks.close()
        self._before_load = lambda: None  # a cycle of references would keep the vector until garbage is collected

    def take_load(self) -> bool:
        """Returns whether a load has changed the weights since the last call. Loading others and then the old ones does not."""
        before, self._checksum_before = self._checksum_before, None
        if before is None or before == self._checksum():
            return False
        for remainder in self._vector.remainders.values():
            remainder.zero_()
        self._vector.read()
        self.loaded = True
        return True

    def forget(self) -> None:
        """Takes the present weights for the strategy's own."""
        self._checksum_before = None
        self.loaded = False

    @contextmanager
    def copying_to_the_host(self) -> Iterator[None]:
        before, self._device_of_copies = self._device_of_copies, CPU
        try:
            yield
        finally:
            self._device_of_copies = before

    def _note_load(self, *_: Any) -> None:
        if self._checksum_before is None:
            self._before_load()
            self._checksum_before = self._checksum()

    def _checksum(self) -> int:
        self._vector.reclaim()
        self._vector.read()
        return checksum(self._vector.x)

    def _give_own_memory(self, module: nn.Module, state_dict: dict[str, Any], *_: Any) -> None:
        live = {parameter.data_ptr() for parameter in self._vector.parameters.values()}
        kinds = {type(parameter.detach()) for parameter in self._vector.parameters.values()}
        copies: dict[int, Tensor] = {}  # tied parameters stay tied
        for name, value in state_dict.items():
            if type(value) in kinds and value.layout == torch.strided and value.numel() and value.data_ptr() in live:
                if value.data_ptr() not in copies:
                    copies[value.data_ptr()] = value.to(self._device_of_copies or value.device, copy=True)
                state_dict[name] = copies[value.data_ptr()]


class _Hook:
    """A module's hook that does nothing in a copy of the module, such as an average of its weights."""

    def __init__(self, call: Callable[..., None] | None = None) -> None:
        self._call = call

    def __call__(self, *arguments: Any) -> None:
        if self._call is not None:
            self._call(*arguments)

    def __reduce__(self) -> Any:
        return _Hook, ()


def written_result(world: World, written: Written, x: Tensor) -> Tensor | None:
    """Returns the weights ``[1, d]`` that the script wants as the result, or None if it wants the strategy's. All must call it.

    These are the ones that workers have loaded, even if only one did; their mean, if they have loaded different ones. Weights
    that were written in place count only if all workers now have the same.
    """
    kinds = world.gather(torch.tensor([[written]], device="cpu")).flatten().tolist()
    loaders = [rank for rank, kind in enumerate(kinds) if kind == Written.LOADED]
    if not loaders and Written.NOTHING in kinds:
        return None
    sums = world.gather(torch.tensor([[checksum(x)]], device="cpu")).flatten().tolist()
    if len(set(sums)) == 1:
        return x
    if not loaders:
        return None
    if len({sums[rank] for rank in loaders}) > 1:
        share = world.size / len(loaders) * (world.rank in loaders)
        return world.mean(x.to(torch.promote_types(x.dtype, torch.float32)) * share).to(x.dtype)
    senders = [[rank if each == sums[loaders[0]] else loaders[0]] for rank, each in enumerate(sums)]
    # On the CPU, because some workers neither send nor receive, and nccl needs all of them in a group's first message.
    return world.exchange(x.cpu(), MixingRound(torch.tensor(senders, device="cpu")))[:, 0].to(x.device)
