"""Stands in for the followers of a sharded host whose messages pass through its leader, as all do in version 0.3.0.

The leader packs and unpacks these messages with safetensors, which needs real memory. So this is the one place where methods of
the product are replaced: ``ShardGroup.send`` and ``collect``. Each follower is taken to send as much as the leader has itself.
"""

import sys
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER, Queue
from simulations.benchmarks.gpu_step.machine.routes import inside
from simulations.benchmarks.gpu_step.trace import Kind

COPIES_TO_SEND, COPIES_TO_RECEIVE = 4, 2
"""Sending copies a tensor to a contiguous one, to bytes, into the message and into a bytearray. Receiving makes bytes, and a
tensor of them."""


def _pass_on(value: Any, copies: int) -> None:
    num_bytes = sum(each.nbytes for each in tree_leaves(value) if isinstance(each, Tensor))
    RECORDER.work(copies * num_bytes / COSTS.HOST_BYTES_PER_SECOND)
    way = inside("gloo", num_bytes, hops=2)  # its size goes first
    RECORDER.wait(Kind.WAIT, "gloo", [RECORDER.launch(Kind.MESSAGE, "relay", 0, Queue("of the relay"), **way._asdict())])


def _send(shard_group: Any, value: Any, rank: int, channel: int = 0) -> None:
    _pass_on(value, COPIES_TO_SEND)


def _collect(shard_group: Any, own: Any, channel: int = 0) -> list[Any]:
    def long_enough(rows: Tensor) -> Tensor:
        """The leader copies slices of a follower's rows, which may be longer than its own."""
        return rows[:, :1].expand(len(rows), shard_group.size * rows.shape[1]) if rows.ndim == 2 else rows

    for _ in shard_group.followers:
        _pass_on(own, COPIES_TO_RECEIVE)
    return [own, *(tree_map_only(Tensor, long_enough, own) for _ in shard_group.followers)]


def install() -> None:
    for name in ("shard_group", "site_group"):  # the second is the module's name up to 0.4.0
        group = getattr(sys.modules.get(f"disttrain.worlds.{name}"), "ShardGroup", None)
        if group is not None:
            group.send, group.collect = _send, _collect
