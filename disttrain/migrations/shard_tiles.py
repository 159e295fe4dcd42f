"""In 0.5.0, all matrices in a message of a full shard had tiles of one shape. Saved error feedback is laid out by those."""

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from disttrain.compression.feedback.states import is_expendable
from disttrain.compression.messages.shards import Message
from disttrain.compression.messages.stacks import ROW, Stack
from disttrain.routes.shard_exchange.gradients import GradientBucket


def in_todays_tiles(
    saved: Mapping[str, Tensor], bucket: GradientBucket, bucket_for: Callable[..., GradientBucket]
) -> dict[str, Tensor]:
    """Returns the ``saved`` states by their kinds, as a ``bucket`` needs them. States of another strategy stay as they are.

    ``bucket_for`` builds a bucket of the same shards. Only FSDP2 has saved any states, so the rows of all hosts are alike.
    """
    earlier = bucket_for(fits_shards=False)
    shapes = {kind: state.shape for kind, state in earlier.states.items()}
    if earlier.messages == bucket.messages or shapes != {kind: state.shape for kind, state in saved.items()}:
        return dict(saved)
    old, new = stacks_of(earlier.messages), stacks_of(bucket.messages)
    states = {}
    for kind, state in saved.items():
        if is_expendable(kind):
            states[kind] = bucket.states[kind]
        elif state.is_floating_point():
            states[kind] = moved(state, old, new, sum(shard.numel for shard in bucket.shards))
        else:  # the count of exchanges
            states[kind] = state
    return states


def stacks_of(messages: Sequence[Message]) -> list[Stack]:
    return [each.stacks[0] for message in messages for each in message]


def moved(state: Tensor, old: Sequence[Stack], new: Sequence[Stack], entries: int) -> Tensor:
    rows = {ROW.name: state.new_zeros(len(state), entries)}
    for stack, values in zip(old, state.split([stack.numel for stack in old], dim=1), strict=True):
        stack.write(rows, values)
    return torch.cat([stack.read(rows) for stack in new], dim=1)
