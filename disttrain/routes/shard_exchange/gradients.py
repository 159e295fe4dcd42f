"""Sends each shard's gradient to the process that has the shard. Each host adds its own first, and compresses each sum once.

A host's sum for its own processes is not compressed at all. Error feedback is that of ``CompressedMean``, in which each of the
other hosts counts as one worker: this process keeps a local state for every row that it sends, and the shared state of the rows
that it receives.
"""

import zlib
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate

import torch
from torch import Tensor

from disttrain.compression.base import Cast, Compressor
from disttrain.compression.feedback.compact_error import CODE, CompactEF14
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.compression.means.reducers import Gather, ReduceResult
from disttrain.compression.messages.shards import Message, Planner, RowOfShards, ShardRange
from disttrain.compression.row_column import on_gpu
from disttrain.compression.row_column.compressor import RowColumnInTiles
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.tensors import joined
from disttrain.routes.shard_exchange.hosts import HostGroups
from disttrain.worlds.stacked_world import StackedWorld
from disttrain.worlds.weighing import rank_ordered_mean


class _OtherHosts(StackedWorld):
    """Presents this host's H - 1 sums for the other hosts to ``CompressedMean`` as simulated workers, stacked along axis 0.

    Its gather is really an all-to-all: it sends each sum to its host, and returns the other hosts' sums for this process.
    """

    def __init__(self, hosts: HostGroups) -> None:
        super().__init__(hosts.num_hosts - 1)
        self._hosts = hosts

    def _gather(self, x: Tensor) -> Tensor:
        return self._hosts.all_to_all(x)[None]

    def _mean(self, x: Tensor) -> Tensor:
        return rank_ordered_mean(self._hosts.all_to_all(x))[None]


class _MeanOverHosts(CompressedMean):
    """Keeps new states only if all hosts do. A sender sees other payloads than its receivers, and their states must match."""

    def __init__(self, config: CompressedMeanConfig, hosts: HostGroups) -> None:
        super().__init__(config)
        self._hosts = hosts

    def _is_kept(self, received: ReduceResult) -> Tensor | None:
        is_kept = super()._is_kept(received)
        if is_kept is None:
            return None
        return self._hosts.across.gather(is_kept.view(1, -1))[0].all(0).view(is_kept.shape)


class GradientBucket:
    """The gradients of parameters that a library reduces together. All processes must make the same calls.

    Args:
        rows: the shards of each process that ``hosts.peer_ranks`` lists.
        like: gives the gradients' dtype and device.
        fits_shards: as for ``plan_messages``.
    """

    def __init__(
        self,
        hosts: HostGroups,
        rows: Sequence[RowOfShards],
        config: CompressedMeanConfig,
        plan: Planner,
        like: Tensor,
        seed: int,
        fits_shards: bool = True,
    ) -> None:
        self._hosts = hosts
        self.shards = rows[hosts.host]
        self._warmup_steps: int = getattr(config, "warmup_steps", 0)
        self._columns = dict(zip((shard.name for shard in self.shards), _slices_of(self.shards), strict=True))
        self._numel = sum(shard.numel for shard in self.shards)
        self.messages = plan(tuple(map(ranges_of, rows)), config.compressor, fits_shards)
        self._params = _params_of(self.messages)
        params = tuple(param for message in self._params for param in message)
        self._mean = _MeanOverHosts(config, hosts)
        seed += zlib.crc32(f"{self.shards[0].name} from {hosts.peer_ranks[hosts.host]}".encode())
        layout = Layout(params, sum(param.numel for param in params))
        exchange = Gather(config.compressor, in_any_order=True)
        self._mean.begin(layout, _OtherHosts(hosts), like.dtype, like.device, seed, exchange=exchange)
        self._prepare_kernels(like)
        self._compressors: dict[str, Compressor] = {}  # by the name of each stack, unless error feedback must see the payloads
        if self._mean.is_stateless and isinstance(config.compressor, RowColumnInTiles | Cast):
            self._compressors = {param.name: config.compressor.for_shape(param.shape) for param in params}
        self._deferred: Tensor | None = None  # the sums [H - 1, n] of a step's earlier passes
        self._deferred_names: set[str] = set()

    def _prepare_kernels(self, like: Tensor) -> None:
        rule = self._mean.feedback
        geometries = [geometry for message in self.messages for stack in message for geometry in stack.geometries]
        if isinstance(rule, CompactEF14):
            geometries += [geometry._replace(bits=CODE.bits) for geometry in geometries]
        on_gpu.prepare(like.device, geometries, like.dtype, rule.local if rule.recurrence is not None else ())

    @property
    def states(self) -> Mapping[str, Tensor]:
        """The live tensors that a checkpoint needs."""
        mean = self._mean
        if mean.is_stateless and not self._warmup_steps and not mean.compressor.is_random:
            return {}
        return mean.shared | mean.local

    @property
    def has_deferred_sums(self) -> bool:
        return self._deferred is not None

    def add_received_(self, own: Tensor, others: Tensor, loss_scale: Tensor | float | None) -> None:
        """Sends this host's sums ``others [H - 1, n]``, which it may overwrite, and adds the other hosts' to ``own [n]``."""
        hosts = self._hosts
        mean = self._mean
        is_compressed = int(mean.exchanges) >= self._warmup_steps
        for message, params in zip(self.messages, self._params, strict=True):
            vectors = [stack.read(others, hosts.other_hosts).to(mean.dtype) for stack in message]
            if loss_scale is not None and not mean.is_stateless:  # a GradScaler's factor changes, so no state may contain it
                torch._foreach_div_(vectors, loss_scale)
            if is_compressed and self._compressors:
                means = self._decode(params, hosts.all_to_all(self._encode(params, vectors)), vectors)
            elif is_compressed:
                means = mean.exchange_update(mean.world, params, vectors, overwrites=True).vectors
            else:
                means = mean.exchange_plainly(mean.world, params, vectors).vectors
            for stack, received in zip(message, means, strict=True):
                if loss_scale is not None and not mean.is_stateless:
                    received = received * loss_scale
                # `received` is the mean over the other hosts, which the factor turns into their sum.
                total = stack.read(own[None], [hosts.host]).add(received, alpha=hosts.num_hosts - 1)
                stack.write(own[None], [hosts.host], total)
        mean.advance()

    def _encode(self, params: Sequence[ParameterSlice], vectors: Sequence[Tensor]) -> Tensor:
        """Returns a message ``[H - 1, bytes]`` for each other host, with its row of all ``vectors [H - 1, numel]``."""
        return joined([self._compressors[param.name].encode(vector) for param, vector in zip(params, vectors, strict=True)])

    def _decode(self, params: Sequence[ParameterSlice], messages: Tensor, vectors: Sequence[Tensor]) -> list[Tensor]:
        """Returns the means ``[1, numel]`` of the other hosts' ``messages``, in the memory of the ``vectors``."""
        compressors = [self._compressors[param.name] for param in params]
        sizes = [compressor.payload_bytes(param.numel) for compressor, param in zip(compressors, params, strict=True)]
        return [
            compressor.decode_mean(payloads[None], vector.shape[1], vector.dtype, in_any_order=True, out=vector[:1])
            for compressor, payloads, vector in zip(compressors, messages.split(sizes, dim=-1), vectors, strict=True)
        ]

    # --- sums that wait for the step's last pass -----------------------------------------------------------------------

    def defer(self, others: Tensor, names: Sequence[str]) -> None:
        """Adds to the sums that wait. ``others`` has only the shards with these ``names``, in their order."""
        if self._deferred is None:
            self._deferred = others.new_zeros(len(others), self._numel, dtype=self._mean.dtype)
        self._deferred_names.update(names)
        if list(names) == list(self._columns):
            self._deferred += others
            return
        targets = [self._deferred[:, self._columns[name]] for name in names]
        torch._foreach_add_(targets, others.split([target.shape[1] for target in targets], dim=1))

    def send_deferred(self, loss_scale: Tensor | float | None) -> dict[str, Tensor]:
        """Sends the sums that wait, and returns those of the other hosts, by the name of each shard that had any."""
        assert self._deferred is not None
        received = self._deferred.new_zeros(self._numel)
        self.add_received_(received, self._deferred, loss_scale)
        by_name = {name: received[columns] for name, columns in self._columns.items() if name in self._deferred_names}
        self.drop_deferred(self._columns)
        return by_name

    def drop_deferred(self, names: Collection[str]) -> None:
        dropped = {name for name in self._deferred_names if name in names}
        self._deferred_names -= dropped
        if self._deferred is None or not self._deferred_names:
            self._deferred = None
            return
        for name in dropped:
            self._deferred[:, self._columns[name]] = 0

    def zero_deferred_where(self, name: str, flag: Tensor) -> None:
        if self._deferred is not None:
            self._deferred[:, self._columns[name]].masked_fill_(flag.to(self._deferred.device, non_blocking=True), 0)

    def has_all(self, shards: Collection[object]) -> bool:
        return set(shards) <= set(self.shards)


def ranges_of(row: RowOfShards) -> tuple[ShardRange, ...]:
    return tuple(ShardRange.of(*each) for each in zip(row, _offsets_of(row), strict=True))


def _offsets_of(row: RowOfShards) -> list[int]:
    return list(accumulate((shard.numel for shard in row), initial=0))[:-1]


def _slices_of(row: RowOfShards) -> list[slice]:
    return [slice(offset, offset + shard.numel) for offset, shard in zip(_offsets_of(row), row, strict=True)]


def _params_of(messages: Sequence[Message]) -> list[list[ParameterSlice]]:
    """Presents each stack to ``CompressedMean`` as a parameter."""
    params: list[list[ParameterSlice]] = []
    offset = 0
    for message in messages:
        params.append([])
        for stack in message:
            params[-1].append(ParameterSlice(f"stack at {offset}", stack.shape, offset))
            offset += params[-1][-1].numel
    return params
