"""Preserves in the final model the constraints that a script enforces after its steps.

Examples are ``weight.clamp_(…)``, a pruning mask, and parts of a matrix that the script restores. The result of a strategy with
rounds is not the weights of any worker, and may break such a constraint. The outer optimizer and the noise of compression move
it, and its last delta is from before the script's last write. So parameters that the script has written to lately end as the
exact mean of the workers' own values. That mean lies between their values, and so within any bounds that all of them keep.

This costs one uncompressed exchange of these parameters, at the end. Without such writes, only one bit for each parameter is
sent.

``in_vector.py`` calls :class:`Constraints` around each step, and `../sharded/constraints.py` has a subclass for shards.
"""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from disttrain.compression.base import pack, unpack
from disttrain.core.norms import scale_of
from disttrain.core.parameters import ParameterSlice
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.bounded_mean import guarded_mean
from disttrain.worlds.messages import NO_FRAGMENT, Header, Update, length_of
from disttrain.worlds.world import Lane, World

SUMMED_BLOCK_ENTRIES = 1024
"""The entries that share one checksum. Blocks need one kernel for the whole model, where parameters would need one each."""
ROUNDS = 2
LEAST_STEPS = 16
"""A write counts for ``ROUNDS`` rounds, and for at least ``LEAST_STEPS`` steps.

A write is seen only if it changes a value, which a mask may do only after a round's mean was applied.
But a single write long ago is no constraint.
"""


class Constraints:
    """Notices writes to a strategy's vector between the optimizer's steps, by checksums.

    It runs in the loop's thread. Only :meth:`written_since_the_step` and :meth:`finish` wait for a GPU, and both are called at
    the end. It does nothing for a strategy without a ``merge_lane``, the lane over which a strategy computes its final result.
    """

    def __init__(self, strategy: Strategy) -> None:
        self._strategy = strategy
        self._sums: Tensor | None = None  # the blocks' checksums after the last step; None once they have been compared
        self._steps_left = torch.zeros(0, device="cpu")  # for each block, the steps for which its last write still counts

    def _checksums(self) -> Tensor:
        return block_sums(self._strategy.x)

    def _by_parameter(self, blocks: Tensor) -> Tensor:
        """Returns for each of the model's parameters whether it has entries in the marked ``blocks``."""
        return torch.stack([blocks[_blocks_of(param)].any() for param in self._strategy.layout.params])

    def after_step(self) -> None:
        if rounds_of(self._strategy).merge_lane is not None:
            self._sums = self._checksums()

    def written_since_the_step(self) -> bool:
        return self._sums is not None and not torch.equal(self._sums, self._checksums())

    def before_step(self) -> None:
        """Notes the blocks that the script has changed since :meth:`after_step`."""
        if self._sums is None:
            return
        before = self._sums
        now = self._checksums()
        self._sums = None
        if self._steps_left.shape != now.shape:  # at first, and when the vector was laid out anew
            self._steps_left = torch.zeros_like(now)
        if before.shape == now.shape:
            self._steps_left.sub_(1).masked_fill_(now != before, write_lifetime_steps(self._strategy))

    def _written_lately(self, lane: Lane, params: Sequence[ParameterSlice]) -> list[ParameterSlice]:
        """Returns those of the model's parameters that any worker has written to. All workers must call it."""
        self.before_step()
        own = self._by_parameter((self._steps_left > 0).cpu())
        packed_bits = lane.gather(pack(own[None], 1))[0]  # [workers, bytes], with 1 bit for each parameter
        flags = unpack(packed_bits, len(params), 1).any(0).tolist()
        return [param for param, is_written in zip(params, flags, strict=True) if is_written]

    def finish(self) -> Tensor:
        """Returns the strategy's result ``[1, d]``, with the workers' mean in parameters that any of them has written to."""
        strategy = self._strategy
        lane = rounds_of(strategy).merge_lane
        if lane is None:
            return strategy.finish()
        written = self._written_lately(lane, strategy.layout.params)
        if not written:
            return strategy.finish()
        held = torch.cat([param.flat(strategy.x) for param in written], dim=1)  # before finish(), which may change the vector
        result = strategy.finish().clone()
        common = torch.cat([param.flat(result) for param in written], dim=1)
        for param, mean in means_of(written, lane, held, common):
            param.flat(result).copy_(mean)
        return result


def _blocks_of(param: ParameterSlice) -> slice:
    """Returns the blocks that have entries of a parameter."""
    last_entry = param.offset + param.numel - 1
    return slice(param.offset // SUMMED_BLOCK_ENTRIES, last_entry // SUMMED_BLOCK_ENTRIES + 1)


def write_lifetime_steps(strategy: Strategy) -> int:
    """Returns the steps for which a write counts."""
    return max(LEAST_STEPS, ROUNDS * strategy.period)


def means_of(
    written: Sequence[ParameterSlice], lane: Lane, held: Tensor, common: Tensor
) -> Iterator[tuple[ParameterSlice, Tensor]]:
    """Returns each parameter of ``written`` with the workers' mean ``[1, numel]``. All workers must call it.

    ``held`` has this worker's values of these parameters, concatenated. ``common`` has their values in the strategy's result.
    """
    mean = lane.start(_mean_without_diverged, lane, held, common).take()
    return zip(written, mean.split([param.numel for param in written], dim=1), strict=True)


def _mean_without_diverged(lane: World, held: Tensor, common: Tensor) -> Tensor:
    """Runs on the lane: averages the workers' ``held`` weights, in a sharded worker by the leader alone (``once``).

    In an elastic run, the guards leave out weights that are not finite, or whose norm is far above that of ``common``.
    """
    update = Update(steps=0, scale=scale_of(length_of(common), common.numel()), leeway=1.0)
    return lane.once(lambda world: guarded_mean(world, held, Header(NO_FRAGMENT, update=update), otherwise=common))


def block_sums(x: Tensor) -> Tensor:
    """Sums the bits of ``x [1, d]`` in blocks, as integers that may overflow: int32 ``[⌈d / SUMMED_BLOCK_ENTRIES⌉]``."""
    # Viewed as int16, the entries would be copied to a wider type for the sum. Padding makes d even, so they fit into int32.
    bits = x[0].view(torch.int32)
    width = SUMMED_BLOCK_ENTRIES * len(bits) // x.shape[1]  # the int32 words of a block
    in_full_blocks = len(bits) - len(bits) % width
    sums = bits[:in_full_blocks].view(-1, width).sum(1, dtype=torch.int32)
    if in_full_blocks == len(bits):
        return sums
    last_sum = bits[in_full_blocks:].sum(0, keepdim=True, dtype=torch.int32)
    return torch.cat([sums, last_sum])
