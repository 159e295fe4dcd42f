"""The messages in which a strategy sends the gradients of the real model, for which a dry run has only a stand-in."""

from disttrain.cli.planning.host import Host
from disttrain.compression import PowerSGD, RowColumn
from disttrain.compression.feedback.compact_error import COMPACT_KINDS, error_bytes
from disttrain.compression.means.grouped_mean import group_wire_bytes
from disttrain.compression.messages.by_width import LEAST_ENTRIES
from disttrain.compression.messages.plan import MESSAGES_IN_A_STEP, MOST_ENTRIES, MOST_ENTRIES_OF_SHARDS, message_entries
from disttrain.compression.vector_passes import CHUNK_ENTRIES_ELSEWHERE
from disttrain.core.parameters import Layout
from disttrain.routes.gradient_jobs import least_entries
from disttrain.strategies.auto.compressing import Senders, sends_tiles
from disttrain.strategies.base import StrategyConfig
from disttrain.strategies.compressed import CompressedConfig
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.worlds.process_groups import MOST_COMMUNICATORS

CODING_BYTES, JOINING_BYTES = 40, 22
"""The reserved memory for each entry of a process's part of a message, and of a whole message that a group cuts and joins."""
PIECE_BYTES = 12
"""The temporaries of coding alone, for each entry of a piece."""


def group_size_of(config: StrategyConfig, host: Host) -> int:
    """Returns the number of workers that send as one."""
    size: int | None = getattr(config, "group_size", 1)
    return size or host.workers


def num_parts_of(config: StrategyConfig, host: Host) -> int:
    """Returns the number of processes that divide the coding, and its state."""
    if host.is_sharded:
        return host.devices
    return group_size_of(config, host)


def sends_by_parts(config: StrategyConfig, host: Host) -> bool:
    """Returns whether each process exchanges its own part of the gradients: see `compression/means/pipelines.py`."""
    return isinstance(config, InGroupsConfig) and (host.is_sharded or group_size_of(config, host) > 1)


def num_communicators(config: StrategyConfig | None, num_hosts: int, host: Host) -> int:
    """Returns how many communicators of nccl a strategy connects on each GPU, beside those of DDP or FSDP."""
    if config is None or not host.has_gpus or num_hosts * host.workers == 1:
        return 0
    if isinstance(config, InGroupsConfig):
        return MOST_COMMUNICATORS if sends_by_parts(config, host) else 1
    return 1 if group_size_of(config, host) > 1 else 0  # rounds cross the link by gloo


def _senders(config: StrategyConfig, num_hosts: int, host: Host) -> int:
    return num_hosts * host.workers // group_size_of(config, host)


def senders_of(config: StrategyConfig, num_hosts: int, host: Host) -> Senders:
    shards = host.processes_of_a_worker
    return Senders(_senders(config, num_hosts, host), num_parts_of(config, host) // shards, shards, host.has_gpus)


def times_as_many_bytes(config: StrategyConfig, layout: Layout, small: Layout, num_hosts: int, host: Host) -> float:
    """Returns what a strategy sends for the model, divided by what it sends in a dry run on the ``small`` stand-in."""
    if isinstance(config, CompressedConfig) and (sends_by_parts(config, host) or sends_tiles(config)):
        senders = max(2, _senders(config, num_hosts, host))
        sent = group_wire_bytes(config, layout, num_parts_of(config, host), senders)
        return sent / group_wire_bytes(config, small, group_size_of(config, host), senders)
    if isinstance(compressor := getattr(config, "compressor", None), PowerSGD):  # its bytes grow with rows + columns
        return compressor.wire_bytes(layout.params, 2) / compressor.wire_bytes(small.params, 2)
    if isinstance(compressor, RowColumn):  # its scales weigh less in large matrices
        sent, rehearsed = (sum(compressor.bytes_for(param.shape) for param in each.params) for each in (layout, small))
        return sent / rehearsed
    return layout.numel / small.numel


def temporary_bytes(numel: int, num_parts: int, is_sharded: bool) -> int:
    """Returns the memory that a process needs for one message, if ``num_parts`` processes exchange a model by parts."""
    own = numel // num_parts
    entries = min(own, MOST_ENTRIES_OF_SHARDS if is_sharded else MOST_ENTRIES, max(LEAST_ENTRIES, own // MESSAGES_IN_A_STEP))
    return entries * (CODING_BYTES + (0 if is_sharded else JOINING_BYTES * num_parts))


def bucket_bytes(config: CompressedConfig, layout: Layout) -> int:
    """Returns the memory that a worker in no group needs to exchange its largest bucket: payloads, new states, and coding."""
    if sends_tiles(config):  # it has messages of its own
        return CODING_BYTES * min(layout.numel, message_entries(layout.numel, num_parts=1, num_servers=1, is_sharded=False))
    entries = min(layout.numel, least_entries(layout) + max(param.numel for param in layout.params))
    is_low_rank = isinstance(config.compressor, PowerSGD)  # its factors are small, and their product is not
    payloads = 4 * (entries if is_low_rank else config.compressor.payload_bytes(entries))
    kinds = set(config.feedback.local + config.feedback.shared)
    new_states = sum(error_bytes((entries,)) if kind in COMPACT_KINDS else 4 * entries for kind in kinds)
    return payloads + new_states + PIECE_BYTES * min(entries, CHUNK_ENTRIES_ELSEWHERE)
