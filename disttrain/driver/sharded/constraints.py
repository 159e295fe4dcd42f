"""Preserves a script's bounds and masks in the result of sharded workers. `../model_state/constraints.py` has the rule."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager

import torch
from torch import Tensor

from disttrain.core.batching import in_batches
from disttrain.core.dtensors import gathered, shard_of
from disttrain.core.parameters import ParameterSlice, lay_out
from disttrain.driver.model_state.constraints import Constraints, means_of
from disttrain.driver.model_state.weights import Overwrite
from disttrain.driver.sharded.owners import MOVED_ENTRIES
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.shards import overwrite

INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


class ShardConstraints(Constraints):
    """Keeps a checksum of this process's shard of each ``trained`` parameter. Only the end needs collectives."""

    def __init__(self, strategy: Strategy, trained: Mapping[str, Tensor]) -> None:
        super().__init__(strategy)
        self._trained = trained
        self._steps_left = torch.zeros(len(trained), dtype=torch.int64, device=next(iter(trained.values())).device)

    def _checksums(self) -> Tensor:
        shards = [shard_of(parameter) for parameter in self._trained.values()]
        bits = INTEGERS[shards[0].element_size()]  # a sum in a wider type would copy the shard
        return torch.stack([shard.view(bits).sum(dtype=bits) for shard in shards]).long()

    def _by_parameter(self, blocks: Tensor) -> Tensor:
        return self._strategy.world.shard_group.max(blocks.int()).bool()

    def finish_in_shards(self, overwrite_weights: Overwrite, moving: Callable[[], AbstractContextManager[None]]) -> None:
        """Gives the shards the result of :meth:`finish`. It writes the means inside ``moving``. All processes must call it."""
        lane = rounds_of(self._strategy).merge_lane
        trained = self._trained
        written = [] if lane is None else self._written_lately(lane, lay_out(list(trained.items())).params)
        held = {param.name: trained[param.name].detach().clone() for param in written}
        overwrite_weights(self._strategy.finish)
        if lane is None or not written:
            return
        # An elastic run may have sites with whole models, and these send all such parameters in one message.
        batches = [written] if lane.elastic else in_batches(written, lambda param: param.numel, MOVED_ENTRIES)
        with moving():
            for batch in batches:
                for param, mean in means_of(batch, lane, _joined(held, batch), _joined(trained, batch)):
                    overwrite(trained[param.name], mean.view(param.shape))


def _joined(tensors: Mapping[str, Tensor], params: Sequence[ParameterSlice]) -> Tensor:
    """Gathers the sharded ``tensors`` of some parameters, and concatenates them in the host's memory: ``[1, entries]``."""
    return torch.cat([gathered(tensors[param.name].detach()).flatten().cpu() for param in params])[None]
