"""Makes the workers of ``auto`` equal, as they must be to average gradients."""

from functools import cached_property

from torch.optim import Optimizer

from disttrain.strategies.auto import optimizers
from disttrain.strategies.roles import Shards
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.worlds.world import Lane


class ReplicaPeers:
    """The processes whose weights and optimizer states correspond to this one's. All of them must make the same calls.

    Attributes:
        shards: among sharded hosts with equally many processes, the vector, layout and world of this process's FSDP shards.
            Otherwise it is None, and the peers are the workers of the ``rounds``.
        optimizers: those of this process's workers.
    """

    def __init__(self, rounds: ThinLink) -> None:
        self._rounds = rounds
        self.shards: Shards | None = None
        self.optimizers: list[Optimizer] = []

    @property
    def lane(self) -> Lane:
        return self._rounds.lane if self.shards is None else self._lane_of_shards

    @cached_property
    def _lane_of_shards(self) -> Lane:
        """Created at first use, which all processes reach in the same step. A run that makes only rounds saves its memory."""
        assert self.shards is not None
        return self.shards.world.lane("changes", in_step=True)

    def average_weights(self) -> None:
        x = self._rounds.x
        x.copy_(self.lane.mean(x))

    def broadcast_weights(self) -> None:
        """Gives all workers worker 0's weights. Different processors round differently, so even replicas drift apart."""
        x = self._rounds.x
        x.copy_(self.lane.broadcast(x))

    def broadcast_optimizer_state(self) -> None:
        optimizers.copy_first_state(self.optimizers, self.lane)

    @property
    def optimizers_fingerprint(self) -> int:
        """A hash that must be equal on all workers for :meth:`broadcast_optimizer_state`."""
        return optimizers.fingerprint(self.optimizers[0]) if self.optimizers else 0
