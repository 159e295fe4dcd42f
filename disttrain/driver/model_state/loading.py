"""Detects weights that a script has loaded, such as its best ones or those before a loss spike. They must not count as progress.

A strategy with rounds sends how far the weights have moved, and would take a load for such a move. So ``in_vector.py`` asks the
three parts of this file, and restarts the strategy after a load:

1. :class:`LoadWatch` finds calls of ``load_state_dict``. They count as a load at any time, if the weights' checksum changes.
2. :class:`Overwrites` finds other writes, such as ``copy_``, by a sample of each parameter. They count as a load only before the
   first step and after the last one. In between they count as training progress, as clamping must: see ``constraints.py``.
3. :func:`written_result` runs at the end. It lets the workers agree on whose loaded weights are the run's result.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.core.hashes import checksum
from disttrain.core.log import logger
from disttrain.core.parameters import ParameterVector
from disttrain.core.wrapping import UncopiedHook
from disttrain.driver.model_state.state_dicts import StateDicts
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.world import MixingRound, World

SAMPLED = 16
"""The number of entries of each parameter that are compared, to detect whether it was overwritten."""
UNKNOWN = -1
"""Stands for the checksum of weights that were overwritten before it could be taken. It equals no real checksum."""


class Written(IntEnum):
    """The way in which a script has changed the weights since the last step: by a write in place, or by a load."""

    NOTHING = 0
    IN_PLACE = 1
    LOADED = 2


class LoadWatch:
    """Detects loads into the parameters of ``vector``, by hooks on ``module``, until :meth:`close`.

    ``before_load`` runs inside ``load_state_dict``, before the first parameter is written.

    Attributes:
        loaded: whether :meth:`take_load` has found a load since :meth:`forget`.
    """

    def __init__(self, module: nn.Module, vector: ParameterVector, before_load: Callable[[], None]) -> None:
        self._vector = vector
        self._before_load = before_load
        self._checksum_before: int | None = None  # of the weights before a load; None if there was none since take_load()
        self.loaded = False
        self.state_dicts = StateDicts(module, vector)
        self._hooks = ExitStack()
        self._hooks.callback(self.state_dicts.close)
        watched = {id(parameter) for parameter in vector.parameters.values()}
        for part in module.modules():
            if any(id(parameter) in watched for parameter in part.parameters(recurse=False)):
                handle = part.register_load_state_dict_pre_hook(UncopiedHook(self._note_load))  # type: ignore[no-untyped-call]
                self._hooks.callback(handle.remove)

    def close(self) -> None:
        self._hooks.close()
        self._before_load = lambda: None  # a cycle of references would keep the vector until garbage is collected

    def count_as_a_load(self) -> None:
        """Lets :meth:`take_load` report weights that the script has written in place."""
        self._checksum_before = UNKNOWN

    def take_load(self) -> bool:
        """Returns whether a load has changed the weights since the last call. Loading others and then the old ones does not."""
        before = self._checksum_before
        self._checksum_before = None
        if before is None or before == self._checksum():
            return False
        self._vector.drop_remainders()  # the rounding errors that it keeps for 16-bit parameters were of the old weights
        self.loaded = True
        return True

    def forget(self) -> None:
        """Forgets all loads so far: the present weights count as the strategy's own."""
        self._checksum_before = None
        self.loaded = False

    def _note_load(self, part: nn.Module, *_: Any) -> None:
        """Runs before ``load_state_dict`` writes into a submodule. The first call notes the checksum of the old weights."""
        # The parameters may share other memory with a state dict. They go back into the vector, so that the load spares it.
        self._vector.restore_memory(part.parameters(recurse=False))
        if self._checksum_before is None:
            self._before_load()
            self._checksum_before = self._checksum()
        if self.state_dicts.were_written:  # as by torch.distributed.checkpoint, whose users call load_state_dict afterwards
            self.count_as_a_load()
        self.state_dicts.forget_writes()

    def _checksum(self) -> int:
        self._vector.restore_memory()
        self._vector.read()
        return checksum(self._vector.x)


class Overwrites:
    """Distinguishes weights that a script has loaded in place after a step from clamped, masked or normalised ones.

    A parameter counts as loaded if two things hold. More than half of its sampled entries have changed, which a clamp or a mask
    rarely does. And the script has not changed any of them in several recent steps, as a tight clamp or a normalisation does.

    ``sample`` returns the entries ``[parameters, SAMPLED]`` at :func:`sampled_indices`. Only :meth:`is_a_load` waits for a GPU.
    """

    def __init__(self, sample: Callable[[], Tensor]) -> None:
        self.sample = sample
        self._recent_overwrites: Tensor | float = 0.0  # a decaying count for each parameter
        self.last_sample: Tensor | None = None
        """The sample as the optimizer or the strategy has left it; None if there is none to compare with, as during a step."""

    def after_a_move(self) -> None:
        """Samples the weights after the optimizer or the strategy has changed them."""
        self.last_sample = self.sample()

    def before_step(self, decay_steps: int) -> None:
        """Counts the parameters that were written to since the last step. Each count fades in about ``decay_steps``."""
        if self.last_sample is not None:
            were_written = self._num_changed(self.last_sample) > 0
            self._recent_overwrites = self._recent_overwrites * (1 - 1 / decay_steps) + were_written
            self.last_sample = None

    def is_a_load(self) -> bool:
        """Returns whether the script has overwritten a parameter since the last step, and does not do so regularly."""
        if self.last_sample is None:
            return False
        is_rare = self._recent_overwrites <= 1
        are_loaded = (self._num_changed(self.last_sample) > SAMPLED // 2) & is_rare
        return bool(are_loaded.any())

    def _num_changed(self, last_sample: Tensor) -> Tensor:
        """Returns for each parameter how many of its sampled entries differ from ``last_sample``."""
        now = self.sample()
        return ((now != last_sample) & ~now.isnan()).sum(1)


def sampled_indices(sizes: Sequence[int]) -> tuple[list[int], Tensor]:
    """Returns which tensors to sample, and the indices in each. A tensor with a single entry is left out.

    One entry would not distinguish a load from a clamp.
    """
    numbers = [number for number, size in enumerate(sizes) if size > 1]
    lengths = torch.tensor([sizes[number] for number in numbers], dtype=torch.int64, device="cpu")
    return numbers, lengths[:, None] * torch.arange(SAMPLED, device="cpu") // SAMPLED


def written_result(world: World, written: Written, x: Tensor) -> Tensor | None:
    """Returns the weights ``[1, d]`` that the script wants as the result, or None for the strategy's. All workers must call it.

    Loaded weights are the result, even if only one worker has loaded them. If workers have loaded different ones, their mean is.
    Weights that were written in place count only if all workers now have the same.
    """
    kinds = world.gather(torch.tensor([[written]], device="cpu")).flatten().tolist()
    loaders = [rank for rank, kind in enumerate(kinds) if kind == Written.LOADED]
    if not loaders and Written.NOTHING in kinds:
        return None
    checksums = world.gather(torch.tensor([[checksum(x)]], device="cpu")).flatten().tolist()
    if len(set(checksums)) == 1:  # all workers have the same weights already
        return x
    if not loaders:
        return None
    if len(loaders) < world.size and logs_for_host(world):
        logger.warning(f"worker {loaders[0]} has loaded or overwritten its weights after the last step, but not all have. "
                       "Such weights are the result, and not the merged ones; to keep those, call finish() first")  # fmt: skip
    if len({checksums[rank] for rank in loaders}) > 1:
        return _mean_of_the_loaders(world, loaders, x)
    return _weights_of(loaders[0], world, checksums, x)


def _mean_of_the_loaders(world: World, loaders: Sequence[int], x: Tensor) -> Tensor:
    share = world.size / len(loaders) if world.rank in loaders else 0.0
    return world.mean(x.to(torch.promote_types(x.dtype, torch.float32)) * share).to(x.dtype)


def _weights_of(source: int, world: World, checksums: Sequence[int], x: Tensor) -> Tensor:
    """Sends the weights of worker ``source`` to the workers whose checksums differ. The others keep their own."""
    senders = [[rank if theirs == checksums[source] else source] for rank, theirs in enumerate(checksums)]
    # On the CPU, because some workers neither send nor receive, and nccl needs all of them in a group's first message.
    return world.exchange(x.cpu(), MixingRound(torch.tensor(senders, device="cpu")))[:, 0].to(x.device)
