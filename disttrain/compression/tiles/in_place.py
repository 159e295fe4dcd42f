"""Averages compressed gradients without a copy of them, for a process that keeps no state and sends all that it has.

That is ``quantized`` in four bits, for a worker that is in no group of its host, or for a model that FSDP shards inside each
host. A message is encoded straight from the gradients, and the mean is decoded straight into them. The result is bitwise that of
the general way in `grouped_mean.py`.

With few workers, each gathers all payloads. With more, each averages the workers' payloads of one slice of the message, and all
gather these means, compressed again.
"""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from disttrain.compression.base import Compressor
from disttrain.compression.by_parts import Gradients, MessagePipeline
from disttrain.compression.stacks import MessagePlan, Stack
from disttrain.core.tensors import joined
from disttrain.worlds.world import InFlight, Lane


class MeanInPlace(MessagePipeline):
    """Sends the messages of a ``plan`` on a ``lane``. ``finite`` gets a flag for each stack's latest exchange."""

    def __init__(
        self, lane: Lane, plan: MessagePlan, compressor: Compressor, has_two_phases: bool, finite: dict[str, Tensor]
    ) -> None:
        super().__init__(plan)
        self._lane = lane
        self._has_two_phases = has_two_phases
        self._num_slices = lane.size if has_two_phases else 1
        self._finite = finite
        self._compressors = {stack.name: compressor.for_shape(stack.shape) for stack in plan.stacks}

    def _start(self, message: Sequence[Stack], gradients: Gradients, is_complete: bool) -> dict[int, InFlight]:
        payloads = [stack.encode(gradients, self._compressors[stack.name], self._num_slices) for stack in message]
        job = self._lane.start_overlapping(self._across, message, payloads)  # on a GPU, two side streams take turns
        return {0: job}

    def _across(self, message: Sequence[Stack], payloads: Sequence[Tensor]) -> Sequence[Tensor]:
        """Exchanges each stack's ``payloads [L, slices, bytes]``. Returns those of its mean, ``[slices, senders, bytes]``."""
        sizes = [payload.shape[-1] for payload in payloads]
        if not self._has_two_phases:
            return self._lane.gather(joined(payloads)[:, 0]).split(sizes, dim=-1)
        received = self._lane.transpose(joined(payloads)).split(sizes, dim=-1)  # an all-to-all
        means = [self._average_own_slice(stack, own) for stack, own in zip(message, received, strict=True)]
        return self._lane.gather(joined(means)).transpose(0, 1).split(sizes, dim=-1)

    def _average_own_slice(self, stack: Stack, received: Tensor) -> Tensor:
        """Compresses the mean of this worker's slice. Only it adds these payloads, so it may add them in any order."""
        compressor = self._compressors[stack.name]
        return compressor.encode(
            compressor.decode_mean(received, stack.numel // self._num_slices, torch.float32, in_any_order=True)
        )

    def _write(self, message: Sequence[Stack], gradients: Gradients, results: Mapping[int, Sequence[Tensor]]) -> None:
        for stack, payloads in zip(message, results[0], strict=True):
            stack.write_mean(gradients, self._compressors[stack.name], payloads)
            self._finite[stack.name] = payloads[..., 0].view(torch.bool).all()  # the status bytes
