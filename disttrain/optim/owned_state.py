"""Sends the state of Muon, SOAP or COSMOS between the workers of a host, after ``optimizer.sharding`` has divided it.

In each host, only a matrix block's owner keeps its state (``host_sharding.py``). The others need that state only for a
checkpoint, or when replicas have drifted apart.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from disttrain.core.batching import in_batches
from disttrain.optim.host_sharding import HostSharding
from disttrain.optim.matrices import MatrixBlock
from disttrain.optim.matrix_stacks import OptimizerState
from disttrain.worlds.one_sender import sent_by

MERGED_BYTES = 2**30
"""About this much state is made equal between hosts at a time. It lies in the host's memory meanwhile."""


@dataclass(frozen=True)
class OwnedState:
    """An optimizer's ``state``, seen by blocks. Make one for each use, because loading replaces the state."""

    sharding: HostSharding
    state: OptimizerState
    keys: Mapping[MatrixBlock, Sequence[str]]
    """The keys of every block in its parameter's state, in the same order on all workers."""
    zero_state: Callable[[MatrixBlock], dict[str, Tensor]]
    """Allocates a block's state. It gives the shapes and dtypes to a worker that is not the owner."""

    def drop_unowned(self) -> None:
        for block, keys in self.keys.items():
            if not self.sharding.owns(block):
                for key in keys:
                    self.state[block.parameter].pop(key, None)

    def gather_into(self, whole: OptimizerState, is_wanted: bool) -> None:
        """Adds all blocks' state to ``whole`` on the workers where it ``is_wanted``. All workers of the host must call it."""
        requests = self.sharding.host.exchange_metadata({"wants": is_wanted})
        receivers = [rank for rank, request in enumerate(requests) if request["wants"]]
        if receivers:
            for block in self.keys:
                whole[block.parameter].update(self._from_its_owner(block, receivers))

    def make_equal_between_hosts(self, make_equal: Callable[[list[Tensor]], None]) -> None:
        """Gives a block's owners on all hosts the same state.

        ``make_equal`` is a collective of all workers, so each owner first sends its state to the other workers of its host.
        """
        everybody = range(self.sharding.host.size)
        states = ((block, self._from_its_owner(block, everybody)) for block in self.keys)
        for batch in in_batches(states, lambda pair: sum(value.nbytes for value in pair[1].values()), MERGED_BYTES):
            make_equal([value for _, state in batch for value in state.values()])
            for block, state in batch:
                if self.sharding.owns(block):
                    for key, value in state.items():
                        self.state[block.parameter][key].copy_(value)

    def _from_its_owner(self, block: MatrixBlock, receivers: Sequence[int]) -> dict[str, Tensor]:
        """Returns a block's state on the CPU to the ``receivers``, and {} to others. All workers of the host must call it."""
        host = self.sharding.host
        owner = self.sharding.owners[block]
        held = self.state[block.parameter] if self.sharding.owns(block) else self.zero_state(block)
        copies = {}
        for key in self.keys[block]:
            value = sent_by(owner, receivers, held[key], host)
            if host.rank in receivers:
                copies[key] = value.cpu()
        return copies
