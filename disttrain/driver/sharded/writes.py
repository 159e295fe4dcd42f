"""Detects what a script writes into this process's shards, as ``driver/model_state/loading.py`` does for a whole model.

A script may load its best weights after the last step, and the final merge must not overwrite them. A hook notices
``load_state_dict``, and a few sampled entries of each shard show other writes. The drivers in this folder act on that.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import reshard
from disttrain.core.wrapping import UncopiedHook
from disttrain.driver.model_state.loading import SAMPLED, Overwrites, Written, sampled_indices
from disttrain.driver.model_state.state_dicts import keep_writes, preserving_state_dicts
from disttrain.worlds.world import CPU

SAME_START = (
    "Sharded workers do not send each other whole models: set one seed before the model is made, or load the same weights. "
    "To resume after attach(), call exchange.load_state_dict() in every process"
)
NOT_ALIKE = (
    "the script has overwritten weights after the last step, and not alike in all workers, so that counts as progress. "
    "To keep such weights, write them in all workers, or after finish()"
)


class ShardWrites:
    """Watches the ``shards`` of a module's trained parameters, until ``undo`` is closed.

    Attributes:
        was_loaded: whether ``load_state_dict`` was called since the last step.
    """

    def __init__(self, module: nn.Module, shards: Callable[[], list[Tensor]], undo: ExitStack) -> None:
        self._module = module
        self._shards = shards
        self.was_loaded = False
        # The indices of the shards that are large enough to sample, and the positions of the SAMPLED entries in each.
        self._sampled_shards, indices = sampled_indices([shard.numel() for shard in shards()])
        self._indices = indices.to(shards()[0].device).unbind()
        self._overwrites = Overwrites(self._sample)
        self._stashed: list[Tensor] = []
        hook = UncopiedHook(lambda *_: setattr(self, "was_loaded", True))
        undo.callback(module.register_load_state_dict_post_hook(hook).remove)  # type: ignore[no-untyped-call]

    def _sample(self) -> Tensor:
        shards = self._shards()
        rows = [_sample_of(shards[number], indices) for number, indices in zip(self._sampled_shards, self._indices, strict=True)]
        return torch.stack(rows) if rows else shards[0].new_zeros(0, SAMPLED)

    def before_step(self, memory: int) -> None:
        """Begins a step. Shards that the script overwrites repeatedly within about ``memory`` steps never count as loaded."""
        self.was_loaded = False
        self._overwrites.before_step(memory)

    def after_a_move(self) -> None:
        """Notes the present shards as the work of the optimizer or the strategy. Any later change is a write by the script."""
        self._overwrites.after_a_move()

    def begin_anew(self) -> None:
        """Forgets what was loaded, because it belongs to a state that is restored."""
        self.was_loaded = False
        self.after_a_move()

    @property
    def written(self) -> Written:
        """The way in which the script has given this process other weights since the last step."""
        if self.was_loaded:
            return Written.LOADED
        return Written.IN_PLACE if self._overwrites.is_a_load() else Written.NOTHING

    def set_aside(self) -> None:
        """Keeps a copy of the shards in the host's memory, for :meth:`restore_copy`."""
        self._stashed = self._copy()

    def restore_copy(self, is_wanted: bool = True) -> None:
        """Drops the copy of :meth:`set_aside`. If it ``is_wanted``, the shards get its values first."""
        stashed = self._stashed
        self._stashed = []
        if is_wanted and stashed:
            self._put(stashed)

    @contextmanager
    def showing(self, show: Callable[[], None]) -> Iterator[None]:
        """Context in which the shards have the values that ``show`` gives them. It serves evaluations and exports.

        Afterwards the earlier values come back, except where the script has written or loaded others. A state dict that the
        script takes in the context keeps the shown values.
        """
        earlier = self._copy()
        earlier_sample = self._overwrites.last_sample
        show()
        shown = self._copy()
        try:
            with preserving_state_dicts(self._module):
                yield
        finally:
            if not self.was_loaded:
                self._put_where_unchanged(earlier, shown)
            self._overwrites.last_sample = earlier_sample  # the baseline for detecting writes, which show() has replaced

    def _put_where_unchanged(self, earlier: list[Tensor], shown: list[Tensor]) -> None:
        """Gives the shards their ``earlier`` values, but keeps what the script has written over the ``shown`` ones."""
        for values, before, shard in zip(earlier, shown, self._shards(), strict=True):
            keep_writes(values, before, shard.cpu())
        self._put(earlier)

    def _copy(self) -> list[Tensor]:
        return [shard.to(CPU, copy=True) for shard in self._shards()]

    def _put(self, values: list[Tensor]) -> None:
        reshard(self._module)
        for shard, new in zip(self._shards(), values, strict=True):
            shard.copy_(new)


def _sample_of(shard: Tensor, indices: Tensor) -> Tensor:
    """Returns evenly spaced entries. Most are a view, because a launch for each of thousands of shards would be slow."""
    if shard.numel() < SAMPLED or not shard.is_contiguous():
        return shard.reshape(-1)[indices]
    return shard.as_strided((SAMPLED,), (shard.numel() // SAMPLED,))
