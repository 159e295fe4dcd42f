"""Averages gradients in place, while each process of a host sends only its own part of them to the other hosts.

A message has a few stacks, in each of which many gradients are fused (`compression/messages/stacks.py`). Backward delivers the
gradients a few at a time. As soon as all of a message's gradients are there, it passes three stages:

1. Inside the host, each process gets the exact mean of its part.
2. It averages that part with the processes with its local rank in the other hosts, in a job of the lane between them.
3. The processes gather the results, and write them over the gradients.

A message's third stage waits until the next message has begun its second. So the link stays busy while a host works inside, and a
GPU compresses one message while another is on the link. In shapes, L counts this process's workers: one, unless simulated.

:class:`MeanInPlace` is the short cut for a process that keeps no state and sends all that it has, as under ``quantized`` in four
bits. Its result is bitwise that of the general way.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import Compressor
from disttrain.compression.messages.plan import MessagePlan
from disttrain.compression.messages.stacks import Stack
from disttrain.core.log import logger
from disttrain.core.parameters import ParameterSlice
from disttrain.core.tensors import joined
from disttrain.worlds.group_lanes import GroupLanes
from disttrain.worlds.world import InFlight, Lane

Across = Callable[[int, Sequence[ParameterSlice], Sequence[Tensor], bool], Sequence[Tensor]]
"""The function for the second stage. It takes a local rank, a ``ParameterSlice`` for its part of each of the message's stacks,
their vectors ``[L, b]`` of b entries, and whether the message is complete. It returns their means over the hosts, ``[1, b]``."""
Gradients = Mapping[str, Tensor]
SENT_AGAIN = (
    "reduce() has got only some of the gradients that travel together, so their message is sent in each such call: give it all "
    "parameters at once, or call reduce_in_place(), which waits for the others"
)


class _SentMessage(NamedTuple):
    """A message in its second stage."""

    stacks: list[Stack]
    gradients: Gradients  # its means will overwrite them
    jobs: dict[int, InFlight]  # the job of each local rank


class MessagePipeline(ABC):
    """Exchanges the gradients of one step after another. All processes must make the same calls, from one job at a time.

    A subclass has the stages. A message's ``number`` is its index in ``plan.messages``.
    """

    def __init__(self, plan: MessagePlan) -> None:
        self._plan = plan
        self._params = [{segment.param for stack in message for segment in stack.segments} for message in plan.messages]
        self._messages_of: dict[str, list[int]] = {}  # by a parameter's name; a large one is in several messages
        for number, params in enumerate(self._params):
            for param in params:
                self._messages_of.setdefault(param.name, []).append(number)
        self._in_flight: _SentMessage | None = None
        self._has_warned = False
        self._begin_a_step()

    def _begin_a_step(self) -> None:
        self._gradients: dict[str, Tensor] = {}
        self._missing = [len(params) for params in self._params]  # for each message, how many gradients it still lacks

    def reduce_(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> None:
        """Takes ``gradients [L, numel]``. Their means overwrite them, at the latest in the call with the step's last ones."""
        if any(param.name in self._gradients for param in params):  # the last step was interrupted
            self._finish_message()
            self._begin_a_step()
        for param, gradient in zip(params, gradients, strict=True):
            if param.numel:
                self._gradients[param.name] = gradient
            for number in self._messages_of.get(param.name, ()):
                self._missing[number] -= 1
                if not self._missing[number]:
                    self._finish_message(following=self._send(number, self._gradients))
        if not any(self._missing):
            self._finish_message()
            self._begin_a_step()

    def reduce(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Like :meth:`reduce_`, but leaves the gradients unchanged, and returns their means ``[1, numel]`` from this call.

        A message that still lacks gradients is therefore sent twice: now with zeros for those, and again when it is complete.
        """
        copies = torch._foreach_mul(list(gradients), 1) if gradients else ()  # clones would take a launch each
        means = {param.name: copy for param, copy in zip(params, copies, strict=True)}
        self.reduce_(params, list(means.values()))
        self._finish_message()
        numbers = sorted({number for name in means for number in self._messages_of.get(name, ())})
        # If these gradients have ended the step, `_gradients` is empty, and `_missing` counts for the next step already.
        incomplete = [number for number in numbers if self._gradients and self._missing[number]]
        if incomplete and not self._has_warned:
            self._has_warned = True
            logger.warning(SENT_AGAIN)
        for number in incomplete:
            self._exchange_incomplete(number, means, like=gradients[0])
        return [mean[:1] for mean in means.values()]

    def _exchange_incomplete(self, number: int, means: dict[str, Tensor], like: Tensor) -> None:
        """Exchanges a copy of a message, with zeros for the missing gradients, and updates those ``means`` that it covers."""
        copies = {param.name: self._copy_or_zeros(param, like) for param in self._params[number]}
        self._finish_message(following=self._send(number, copies, is_complete=False))
        self._finish_message()
        for stack in self._plan.messages[number]:
            for segment in stack.segments:
                name = segment.param.name
                if name in means:
                    means[name] = means[name].clone()  # the original is needed when the message is sent again
                    segment.of(means).copy_(segment.of(copies))

    def _copy_or_zeros(self, param: ParameterSlice, like: Tensor) -> Tensor:
        gradient = self._gradients.get(param.name)
        return like.new_zeros(len(like), param.numel) if gradient is None else gradient.clone()

    def _send(self, number: int, gradients: Gradients, is_complete: bool = True) -> _SentMessage:
        """Runs a message's first stage, and starts its second."""
        message = self._plan.messages[number]
        return _SentMessage(message, gradients, self._start(message, gradients, is_complete))

    def _finish_message(self, following: _SentMessage | None = None) -> None:
        """Waits for the message in flight, and runs its third stage. The ``following`` one is on the link meanwhile."""
        in_flight, self._in_flight = self._in_flight, following
        if in_flight is None:
            return
        message, gradients, jobs = in_flight
        with ExitStack() as reading:  # entering waits for a job, and leaving frees the memory of its result
            results = {local_rank: reading.enter_context(job.borrowed()) for local_rank, job in jobs.items()}
            self._write(message, gradients, results)

    @abstractmethod
    def _start(self, message: Sequence[Stack], gradients: Gradients, is_complete: bool) -> dict[int, InFlight]:
        """Runs the first stage, and starts each local rank's job for the second."""

    @abstractmethod
    def _write(self, message: Sequence[Stack], gradients: Gradients, results: Mapping[int, Sequence[Tensor]]) -> None:
        """Runs the third stage, with the ``results`` of those jobs."""


class ByParts(MessagePipeline):
    """Reduce-scatters inside the host, lets the function ``across`` average each part between the hosts, and all-gathers."""

    def __init__(self, group_lanes: GroupLanes, plan: MessagePlan, across: Across) -> None:
        super().__init__(plan)
        self._group_lanes = group_lanes
        self._across = across
        self._parts = {param.name: param for param in plan.part_layout.params}

    def _start(self, message: Sequence[Stack], gradients: Gradients, is_complete: bool) -> dict[int, InFlight]:
        means = self._group_lanes.scatter_mean([self._plan.parts(stack).cut(stack.read(gradients)) for stack in message])
        params = [self._parts[stack.name] for stack in message]
        lanes = self._group_lanes.across
        return {
            local_rank: lanes[local_rank].start_overlapping(self._across, local_rank, params, means[local_rank], is_complete)
            for local_rank in lanes
        }

    def _write(self, message: Sequence[Stack], gradients: Gradients, results: Mapping[int, Sequence[Tensor]]) -> None:
        for stack, parts in zip(message, self._group_lanes.gather(results), strict=True):
            stack.write(gradients, self._plan.parts(stack).join(parts))


class OnCopies(ByParts):
    """For a process that sends all that it has. The job copies the gradients itself, so ``across`` may overwrite them."""

    def _start(self, message: Sequence[Stack], gradients: Gradients, is_complete: bool) -> dict[int, InFlight]:
        def average_copies() -> Sequence[Tensor]:
            params = [self._parts[stack.name] for stack in message]
            return self._across(0, params, [stack.copy_of(gradients) for stack in message], is_complete)

        return {0: self._group_lanes.across[0].start_overlapping(average_copies)}


class MeanInPlace(MessagePipeline):
    """Sends the messages of a ``plan`` on a ``lane``. ``finite`` gets a flag for each stack's latest exchange.

    A message is encoded straight from the gradients, and the mean is decoded straight into them. With few workers, each gathers
    all payloads. With more, each averages the payloads of one slice of the message, and all gather these means, compressed again.
    """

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
