"""Proves that the collectives of a full shard give what a library's own do. It knows no library, and changes no state.

All processes must call these functions together. Each raises a UserError in all of them if the results differ in any.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from disttrain.compression import Cast, NoFeedback
from disttrain.compression.means.compressed_mean import CompressedMeanConfig
from disttrain.compression.messages.shards import Shard
from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.routes.proofs import REAL_ENTRIES, difference_of, marked_sample, sample_of
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.gradients import GradientBucket

Collective = Callable[[Tensor, Tensor], object]
"""A library's own collective, with the program's settings. It takes a flat output and a flat input, and blocks."""
DIFFERS = (
    "disttrain's {collective} does not give what that of {library} gives: {what}. No weight has been changed. Remove what the "
    "program changes in that collective, or use the strategy ddp, and please report this with your version of {library}"
)
UNCOMPRESSED = CompressedMeanConfig(compressor=Cast(dtype="fp64"), feedback=NoFeedback())


def prove_reduce_scatter(exchange: FullShard, gradient: Tensor, factor: float, theirs: Collective, library: str) -> None:
    """Sends a sample of a real ``gradient`` through both. Ours multiplies the sum by ``factor``, and compresses nothing."""
    world = exchange.world
    sample = marked_sample(sample_of(gradient, world.size), world.size, world.rank, world.size)
    row = (Shard("the proof", (sample.numel(),), sample.shape[1], sample.dtype),)
    bucket = GradientBucket(exchange.hosts, [row] * exchange.hosts.num_hosts, UNCOMPRESSED, exchange.plan, sample, seed=0)
    ours = torch.empty_like(sample[0])
    exchange.reduce_scatter_(bucket, ours, sample.clone(), factor, [row[0].name])
    expected = torch.empty_like(ours)
    theirs(expected, sample.flatten())
    what = difference_of(ours, expected, torch.finfo(sample.dtype).eps, exchange.hosts.per_host)
    refuse_a_difference(exchange, "reduce-scatter", library, what)


def prove_all_gather(exchange: FullShard, weights: Tensor, theirs: Collective, library: str) -> None:
    """Sends the first of this process's flat ``weights`` through both. The process's rank follows, in case they are equal."""
    world = exchange.world
    digits = torch.tensor(divmod(world.rank, 128), device="cpu")  # every dtype has these integers
    own = torch.cat([weights[:REAL_ENTRIES], digits.to(weights)])
    ours = own.new_empty(world.size, len(own))
    exchange.gather_inside_(ours.view(torch.uint8), exchange.whole_rows(own.view(torch.uint8)))
    expected = torch.empty_like(ours)
    theirs(expected.view(-1), own)
    differing = (ours.view(torch.uint8) != expected.view(torch.uint8)).any(1).tolist()
    what = f"it gives other values for the shard of process {differing.index(True)}" if any(differing) else ""
    refuse_a_difference(exchange, "all-gather", library, what)


def refuse_a_difference(exchange: FullShard, collective: str, library: str, what: str) -> None:
    """``what`` says what differs in this process, and is empty if nothing does."""
    if exchange.hosts.in_any_process(bool(what)):
        what = what or "another process has found a difference"
        with ending_with_the_message():
            raise UserError(DIFFERS.format(collective=collective, library=library, what=what))
