"""CHOCO-SGD: gossip in compressed messages, whose error vanishes as the workers converge.

"Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication" (arXiv 1902.00340), and for deep
learning "Decentralized Deep Learning with Arbitrary Communication Compression" (arXiv 1907.09356).

Every worker i has a replica x̂_i: a public estimate of its model, which changes only by the messages that i sends. With C the
compressor, W the topology's mixing weights and γ the ``consensus_lr``, after a round's local steps to x_i:

    q_i = C(x_i − x̂_i)      x̂_j ← x̂_j + q_j, wherever it is held      x_i ← x_i + γ Σ_j W_ij (x̂_j − x̂_i)

As the workers agree, x_i − x̂_i vanishes, and so does the compression error. The mean over workers is preserved for any C.

A worker stores its own replica and its flow s_i = Σ_j W_ij (x̂_j − x̂_i): two vectors, whatever the number of peers. So it holds
its peers' replicas only inside that sum. The paper's implementation stores Σ_j W_ij x̂_j instead. The flow is small, and both
ends of a link add opposite amounts to it, so only rounding errors of small numbers accumulate over a run.

The peers must stay the same, because a worker that misses one of a peer's messages does not know that peer's replica.
"""

from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression import Compressor, Int8, PowerSGD, Variance
from disttrain.compression.contract import check_contract
from disttrain.compression.means.compressed_mean import draw_keys
from disttrain.core.parameters import Layout
from disttrain.strategies.base import strategies
from disttrain.strategies.gossip.communication import SometimesConfig
from disttrain.strategies.gossip.engine import Gossip, GossipConfig
from disttrain.strategies.topology import Mixing, RingConfig, TopologyConfig
from disttrain.worlds.messages import Packed
from disttrain.worlds.world import World


class Choco(Gossip):
    """CHOCO-SGD. :meth:`begin` allocates the state, :meth:`open` runs before the first step, and :meth:`combine` ends a round.

    Each parameter is compressed alone. Errors are relative to the compressed vector, so small parameters would otherwise vanish.

    :meth:`_flow_of` runs on the lane, and decodes the peers' payloads while the training loop waits. The loop's thread encodes.
    """

    config: "ChocoConfig"
    temporary_copies = 6.0  # of the vector, in an exchange: for the simulator's forecast of memory
    states = ("replica", "flow")  # checkpoints save _replica and _flow

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        self.compressor = self.config.compressor
        check_contract(self.compressor)
        self.consensus_lr = self.config.consensus_lr or self.compressor.nominal_delta
        self._sizes = [self.compressor.payload_bytes(param.numel) for param in layout.params]
        self._numbers = {param.name: number for number, param in enumerate(world.part.whole(layout).params)}
        super().begin(x, layout, world, seed)
        self._replica = x.to(torch.promote_types(x.dtype, torch.float32), copy=True)
        self._flow = torch.zeros_like(self._replica)

    def open(self) -> None:
        self._replica.copy_(self.x)

    def restart(self, origin: Tensor) -> None:
        """Keeps the replica when the user loads other weights, because the peers know it. The next messages update it."""

    def combine(self, mixing: Mixing) -> None:
        self.count(mixing)  # the messages, for the metrics
        payload = self._encode(self.x - self._replica)
        own = self._decode(payload)  # q_i
        self._flow += self.lane.start(self._flow_of, payload, own, mixing).take()
        self._replica += own
        weights = mixing.weights[self.world.positions].sum(1, keepdim=True).to(own, non_blocking=True)
        # The metric `peer_distance`: the squared distance from this worker's replica to the weighted mean of its peers'.
        self.measured((self._flow / weights).square_().sum(1, keepdim=True))
        self.x += self._flow.mul(self.consensus_lr).to(self.x.dtype)

    def _flow_of(self, payload: Tensor, own: Tensor, mixing: Mixing) -> Tensor:
        """Runs on the lane: returns Σ_j W_ij (q_j − q_i), ``[L, d]``."""
        weights = mixing.weights[self.world.positions].to(own)
        flow = torch.zeros_like(own)
        # Some of this process's workers at a time, with the payloads [workers, peers, bytes] of their peers.
        for rows, received in self.lane.exchange_by_rows(payload, mixing, Packed(self.compressor.payload_bytes)):
            for peer in range(received.shape[1]):
                difference = self._decode(received[:, peer]).sub_(own[rows])
                flow[rows] += difference.mul_(weights[rows, peer : peer + 1])
        return flow

    def _encode(self, x: Tensor) -> Tensor:
        """Compresses ``[L, d]`` to uint8 ``[L, bytes]``."""
        payloads = []
        for param in self.layout.params:
            number = self._numbers.get(param.name, 0)  # seeds the draws; a sharded process's dummy parameter has none
            keys = None
            if self.compressor.is_random:
                keys = draw_keys(self.seed, number, self.steps, self.world.ids).to(x.device)
            payloads.append(self.compressor.encode(param.flat(x), keys))
        return torch.cat(payloads, dim=-1)

    def _decode(self, payload: Tensor) -> Tensor:
        """Decodes uint8 ``[L, bytes]`` to ``[L, d]``. Dividing by 1 + ω turns an unbiased compressor into a contraction."""
        x = self._replica.new_zeros(len(payload), self.layout.d)
        for param, part in zip(self.layout.params, payload.split(self._sizes, dim=-1), strict=True):
            decoded = param.flat(x)
            bound = self.compressor.bound(param.numel)
            decoded.copy_(self.compressor.decode(part, param.numel))
            if isinstance(bound, Variance):
                decoded /= 1 + bound.omega
        return x

    @property
    def message_bytes(self) -> int:
        return sum(self.compressor.payload_bytes(param.numel) for param in self.world.part.whole(self.layout).params)

    @property
    def description(self) -> str:
        return f"{self.compressor}, consensus_lr {self.consensus_lr:g}: {super().description}"


@strategies.register
class ChocoConfig(GossipConfig):
    """CHOCO-SGD: workers send compressed differences to fixed peers, which keep a copy of each other's model (arXiv
    1902.00340)."""

    state_depends_on: ClassVar[tuple[str, ...]] = ("topology",)
    name: Literal["choco"] = "choco"
    runs: ClassVar = Choco
    fixed_peers: ClassVar[bool] = True
    supports_sharding: ClassVar[bool] = True
    why_not_elastic: ClassVar[str] = "its peers keep a copy of each worker's model"
    topology: TopologyConfig = RingConfig()
    """The topology. It must be the same in all rounds."""
    compressor: Compressor = Int8()
    """The compressor for the differences that workers send."""
    consensus_lr: Annotated[float, Field(gt=0, le=1)] | None = None
    """How far a worker moves towards its peers in a round, as a share of the way. null: the compressor's δ, which is 1 for
    identity, 0.996 for int8, and 0.1 for a tenth of the entries. With sign, set 0.5."""

    def check_settings(self) -> None:
        super().check_settings()
        if isinstance(self.compressor, PowerSGD):
            raise ValueError("power_sgd is an all-reduce, and gossip has none: use int8, block_top_k or sign")
        self.compressor.bound(2**20)  # raises if there is none; decoding needs it
        if isinstance(self.communication, SometimesConfig) or getattr(self.communication, "outside", 0) > 0:
            raise ValueError(
                "choco needs all of a worker's peers to receive its message, or none: "
                "use always, budget, or window with outside=0"
            )
