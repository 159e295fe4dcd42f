"""In 0.5.0, the groups of a full shard were consecutive ranks, and each of Ray's actors was a host. Moves their states.

A process keeps a state for each owner to whom it sends. An owner only sees the sum of its senders' states. So that sum is
kept, and divided evenly among the owner's present senders. Errors are kept whole. Estimates leave out what the owner's host now
adds exactly.
"""

import re
from collections.abc import Mapping

from torch import Tensor

from disttrain.compression.feedback.states import is_expendable
from disttrain.compression.means.compressed_mean import CompressedMeanConfig
from disttrain.migrations.shard_tiles import moved, stacks_of
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.gradients import GradientBucket, ranges_of
from disttrain.worlds.world import World

KEY = re.compile(
    r"(?P<kind>\w+) of (?P<shard>parameter \d+ of block \d+) in process (?P<rank>\d+) of (?P<hosts>\d+) x (?P<per_host>\d+)"
)


def of_other_groups(saved: Mapping[str, Tensor], world: World) -> dict[str, Tensor]:
    """Returns the states that 0.5.0 has ``saved`` in this process of equally many, in whichever groups."""
    keys = filter(None, map(KEY.fullmatch, saved))
    own = (world.rank, world.size)
    return {key[0]: saved[key[0]] for key in keys if (int(key["rank"]), int(key["hosts"]) * int(key["per_host"])) == own}


def in_todays_groups(
    restored: dict[str, Tensor], bucket: GradientBucket, exchange: FullShard, config: CompressedMeanConfig
) -> dict[str, Tensor]:
    """Removes a ``bucket``'s states of 0.5.0 from ``restored``, and returns them by their kinds. All processes must call it.

    States of another strategy stay as they are.
    """
    keys = [key for key in map(KEY.fullmatch, restored) if key and key["shard"] == bucket.shards[0].name]
    saved = {key["kind"]: restored.pop(key[0]) for key in keys}
    if not saved or saved.keys() != bucket.states.keys():
        return saved
    world, hosts = exchange.world, exchange.hosts
    per_host = int(keys[0]["per_host"])
    owners = [rank for rank in range(world.rank % per_host, world.size, per_host) if rank != world.rank]
    old = stacks_of(exchange.plan((ranges_of(bucket.shards),) * (len(owners) + 1), config.compressor, False))
    kinds = [kind for kind in config.feedback.local if not is_expendable(kind)]
    if any(saved[kind].shape != (len(owners), sum(stack.numel for stack in old)) for kind in kinds):
        return saved
    states = dict(bucket.states) | {"exchanges": saved["exchanges"]}
    for kind in kinds:
        rows = moved(saved[kind], old, stacks_of(bucket.messages), sum(shard.numel for shard in bucket.shards))
        by_owner = rows.new_zeros(1, world.size, rows.shape[1])
        by_owner[0, owners] = rows
        if kind in config.feedback.means and world.hosts.are_several:
            by_owner[0, [rank for rank in owners if world.hosts.numbers[rank] == world.hosts.own]] = 0
        shares = world.mean(by_owner.flatten(1)).view(world.size, -1) * (world.size / (hosts.num_hosts - 1))
        states[kind] = shares[[hosts.peer_ranks[host] for host in hosts.other_hosts]]
        if kind in config.feedback.means:
            states[config.feedback.means[kind]] = shares[[world.rank]]
    return states
