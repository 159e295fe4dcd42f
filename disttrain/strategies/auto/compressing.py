"""Estimates the time that compressing adds to a step, from the kernels' launches and their traffic in the device's memory.

The counts are those of ``row_column`` in plain torch, and stand for all compressors. The benchmark ``gpu_step`` prints them with
``--explain``, and `simulations/checks/check_gpu_plan.py` compares this estimate with that benchmark. Begin at :func:`_kernels`.
"""

from collections import Counter
from functools import lru_cache
from itertools import accumulate
from math import ceil
from typing import NamedTuple

from disttrain.compression import CompactEF14
from disttrain.compression.means.compressed_mean import CompressedMeanConfig
from disttrain.compression.means.grouped_mean import Packing, packing_for
from disttrain.compression.messages.plan import message_entries, message_sizes
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies import delayed
from disttrain.strategies.auto import gpu_costs
from disttrain.strategies.auto.timeline import BACKWARD_SHARE, Portion, buckets, portions_of
from disttrain.strategies.base import StrategyConfig
from disttrain.strategies.every_step import DDPConfig, InGroupsConfig
from disttrain.strategies.local_updates.config import LocalUpdatesConfig

ENCODING_BYTES, DECODING_BYTES, STATE_BYTES = 85, 12, 34
"""The bytes that kernels move for each entry: to encode it, to decode one payload, and for each state of error feedback."""
PLAIN_BYTES, JOINING_BYTES, TRIAL_BYTES = 23, 16, 160
"""The same for an entry that is sent without a code, that a group cuts into parts and joins again, and for a trial step."""
CODING_LAUNCHES, SERVER_LAUNCHES, PLAIN_LAUNCHES = 72, 54, 12
"""The launches in each call of the coder, the further ones with two phases, and those of a message without a code."""
COMPACT_LAUNCHES = 85
"""The further launches for an error in four bits."""
TRIAL_LAUNCHES = 24
"""The launches of a trial step, for each tensor."""
HOST_SECONDS = 2 * gpu_costs.OPERATION_SECONDS + gpu_costs.LAUNCH_SECONDS
"""The host's time for a launch. A view comes with about every one."""
CPU_BYTES_PER_SECOND = 47e9
"""Turns the counted bytes into the time of a CPU's fused kernels: about 3 ns for an entry in four bits."""
CALL_ENTRIES = 2**25
"""The most entries in one call of the coder."""
MESSAGES_ALONE, MESSAGES_BY_PARTS = 64, 32
"""About the most messages in a step: of a worker in no group, and of processes that each send a part."""
PART_ENTRIES = 2**20
"""The fewest entries in one process's part of a message."""


class Senders(NamedTuple):
    """The workers, groups or sharded hosts that each send once over the link."""

    number: int
    group_size: int = 1
    """The workers of a sender."""
    shards: int = 1
    """The processes of a worker."""
    has_gpus: bool = True

    @property
    def parts(self) -> int:
        """The processes of a sender, which divide the compressing."""
        return self.group_size * self.shards

    @property
    def backward_share(self) -> float:
        """The share of a step that all of its backward passes take."""
        return gpu_costs.BACKWARD_SHARE if self.has_gpus else BACKWARD_SHARE


class Messages(NamedTuple):
    """One exchange of the whole model."""

    portions: tuple[Portion, ...]
    calls: int
    """How often a process calls the coder."""
    has_two_phases: bool


class Kernels(NamedTuple):
    launches: float
    memory_bytes: float

    def seconds(self, has_gpus: bool, lead_seconds: float = 0.0) -> float:
        """Returns the time that they add. A GPU's host may launch for ``lead_seconds`` while the GPU has other work."""
        on_the_host = self.launches * HOST_SECONDS
        if not has_gpus:
            return on_the_host + self.memory_bytes / CPU_BYTES_PER_SECOND
        on_the_gpu = self.launches * gpu_costs.KERNEL_SECONDS + self.memory_bytes / gpu_costs.MEMORY_BYTES_PER_SECOND
        return max(on_the_gpu, on_the_host - lead_seconds)


def compressing_seconds(config: StrategyConfig, layout: Layout, senders: Senders, compute_seconds: float) -> float:
    """Returns what an exchange adds to the ``compute_seconds`` since the last one. The time on the link is not in it."""
    if isinstance(config, DDPConfig):
        return 0.0
    messages = messages_of(config, layout, senders)
    kernels = _kernels(config, layout.numel, messages, senders)
    seconds = kernels.seconds(senders.has_gpus, lead_seconds=senders.backward_share * compute_seconds)
    if isinstance(config, InGroupsConfig) and senders.group_size > 1:  # other messages hide NVLink's time, except the last one's
        seconds += 2 * 4 * layout.numel * messages.portions[-1].share / gpu_costs.NVLINK_BYTES_PER_SECOND
    return seconds + trial_seconds(config, layout, senders)


def trial_seconds(config: StrategyConfig, layout: Layout, senders: Senders) -> float:
    """Returns the time of a delay's trial step, if there is one. The host has just waited for the mean, so it has no lead."""
    if not (isinstance(config, InGroupsConfig) and config.delay):
        return 0.0
    own = layout.numel / senders.shards
    return Kernels(TRIAL_LAUNCHES * len(layout.params), TRIAL_BYTES * own).seconds(senders.has_gpus)


def _kernels(config: StrategyConfig, numel: int, messages: Messages, senders: Senders) -> Kernels:
    """Counts one process's kernels in an exchange: launches for each call of the coder, and bytes for each entry."""
    own = numel / senders.parts
    joining = JOINING_BYTES * numel if senders.group_size > 1 else 0
    if not isinstance(config, CompressedMeanConfig) or config.compressor.is_linear:
        return Kernels(PLAIN_LAUNCHES * len(messages.portions), PLAIN_BYTES * own + joining)
    states = len(config.feedback.local + config.feedback.shared)
    decoded = 2 if messages.has_two_phases else senders.number
    for_an_entry = ENCODING_BYTES + DECODING_BYTES * decoded + STATE_BYTES * states
    for_a_call = CODING_LAUNCHES + (SERVER_LAUNCHES if messages.has_two_phases else 0)
    if sends_tiles(config):  # they are permuted on the way out and back, and their parameters are joined without a group too
        joining = 2 * JOINING_BYTES * own * senders.group_size
    if isinstance(config.feedback, CompactEF14):  # each error is decoded and encoded again, and so is the own payload
        for_an_entry += ENCODING_BYTES + 4 * DECODING_BYTES
        for_a_call += COMPACT_LAUNCHES * (2 if messages.has_two_phases else 1)
    return Kernels(for_a_call * messages.calls, for_an_entry * own + joining)


@lru_cache(maxsize=32)
def messages_of(config: StrategyConfig, layout: Layout, senders: Senders) -> Messages:
    """Estimates how a strategy divides the model into messages."""
    reducer = getattr(config, "reducer", None)
    has_two_phases = reducer == "two_phase" or (reducer == "auto" and senders.number > 2)
    if sends_tiles(config):
        return _messages_of_tiles(layout, senders, has_two_phases)
    is_by_parts = isinstance(config, InGroupsConfig) and senders.parts > 1
    if is_by_parts:
        together = buckets(layout.params, max(PART_ENTRIES * senders.parts, layout.numel // MESSAGES_BY_PARTS))
    elif isinstance(config, LocalUpdatesConfig):
        together = [list(layout.params)]
    elif getattr(config, "delay", 0):
        together = buckets(layout.params, max(delayed.LEAST_ENTRIES, layout.numel // delayed.PORTIONS_OF_ONE_JOB))
    else:
        together = buckets(layout.params, layout.numel // MESSAGES_ALONE if isinstance(config, InGroupsConfig) else 0)
    calls = sum(_calls(params, senders.parts, joins_rows=is_by_parts) for params in together)
    return Messages(portions_of(together, layout), calls, has_two_phases)


def sends_tiles(config: StrategyConfig) -> bool:
    return isinstance(config, CompressedMeanConfig) and config.is_for_gradients and packing_for(config) is Packing.TILES


def _messages_of_tiles(layout: Layout, senders: Senders, has_two_phases: bool) -> Messages:
    """A message is ready with the bucket that has its last entry."""
    own = max(1, layout.numel // senders.shards)
    most = message_entries(own, senders.group_size, senders.number if has_two_phases else 1, is_sharded=senders.shards > 1)
    sizes = message_sizes(own, most)
    shares = [size / sum(sizes) for size in sizes]
    moments = [bucket.ready for bucket in portions_of(buckets(layout.params), layout)]
    ready = [next((moment for moment in moments if moment >= end), moments[-1]) for end in accumulate(shares)]
    return Messages(tuple(map(Portion, ready, shares)), len(sizes), has_two_phases)


def _calls(message: list[ParameterSlice], parts: int, joins_rows: bool) -> int:
    """Counts the coder's calls for a message: one for each shape of matrices, or for each width, and more for large ones."""
    entries = Counter[tuple[int, ...]]()
    for param in message:
        if len(param.shape) > 1:
            entries[param.shape[1:] if joins_rows else param.shape] += param.numel
    return max(1, sum(ceil(each / parts / CALL_ENTRIES) for each in entries.values()))
