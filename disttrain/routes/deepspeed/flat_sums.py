"""A host's sums of the gradients of ZeRO-1 and 2, which wait for a step's last pass."""

from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

from disttrain.routes.deepspeed.flat_groups import FlatGroup
from disttrain.routes.shard_exchange.exchange import FullShard


class HostSums:
    """This host's part of the mean gradient, for the rows of a flat ``group`` that this process handles.

    In fp16, one host's sum of several passes may overflow although that of all hosts does not. So such sums are in float32, and
    the own partition's waits for the last pass too.
    """

    def __init__(self, group: FlatGroup, exchange: FullShard, dtype: torch.dtype, is_last_pass: Callable[[], bool]) -> None:
        self.group = group
        self._exchange = exchange
        self._is_last_pass = is_last_pass
        self._like = group.buffer.new_empty(0, dtype=dtype)
        self._is_fp16 = group.buffer.dtype == torch.float16
        self._gradient_bucket = exchange.gradient_bucket(group.rows(), self._like)
        self._own: Tensor | None = None  # [width], which DeepSpeed has not got yet
        self._others: Tensor | None = None  # [H - 1, width], of this step

    def nbytes(self, accumulates: bool) -> int:
        return self._exchange.hosts.num_hosts * self.group.width * self._dtype(accumulates).itemsize

    def _dtype(self, accumulates: bool) -> torch.dtype:
        return torch.float32 if self._is_fp16 and accumulates else self._like.dtype

    def _allocate(self) -> tuple[Tensor, Tensor]:
        if self._others is None:
            dtype = self._dtype(accumulates=not self._is_last_pass())
            self._others = self._like.new_zeros(self._exchange.hosts.num_hosts - 1, self.group.width, dtype=dtype)
        if self._own is None:
            self._own = self._others.new_zeros(self.group.width)
        return self._own, self._others

    def parts_of(self, parameter: Tensor) -> Iterator[tuple[slice, Tensor]]:
        """Yields ranges of the flattened ``parameter``, each with a view of its sums."""
        hosts = self._exchange.hosts
        for _, entries, host, columns in self.group.slices[parameter]:
            own, others = self._allocate()
            row = own if host == hosts.host else others[hosts.other_hosts.index(host)]
            yield entries, row[columns]

    def add(self, parameter: Tensor, hosts_mean: Tensor) -> None:
        for entries, sums in self.parts_of(parameter):
            sums.add_(hosts_mean[entries], alpha=1 / self._exchange.hosts.num_hosts)

    def take(self, sends: bool) -> Tensor:
        """Returns what DeepSpeed must add to the own partition. If it ``sends``, that includes the other hosts' whole step."""
        own, others = self._allocate()
        if sends:
            self.drop()
            self._exchange.hosts.across.run(
                partial(self._gradient_bucket.add_received_, own, others, self._exchange.present_scale())
            )
        elif self._is_fp16:
            return own.new_zeros(()).expand_as(own)
        self._own = None
        return own

    def drop(self) -> None:
        self._own = None
        self._others = None
