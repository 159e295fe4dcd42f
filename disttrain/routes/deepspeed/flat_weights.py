"""Replaces the all-gather after a step of ZeRO-1 and 2. Every process has the whole model, so the model itself is the copy.

Each owner sends the difference between its partition before the step and after it, without loss. DeepSpeed's own all-gather would
also undo what a program has written into the model. Here, a checksum shows where that has made the hosts' models differ, and
those pieces travel whole before the step ends.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from disttrain.core.wrapping import replaced, wrapped
from disttrain.routes.base import BaselineTraffic
from disttrain.routes.deepspeed.backend import ring_bytes
from disttrain.routes.deepspeed.flat_groups import FlatGroup
from disttrain.routes.deepspeed.support import IN_BFLOAT16, library
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.proof import prove_all_gather
from disttrain.routes.shard_exchange.weights import CopiedPart, WeightCopy

HAVE_DIFFERED = (
    "note: the hosts' models have differed before a step, as they do if only some processes write to the weights. Whenever they "
    "do, those weights travel whole"
)


class FlatWeights:
    """Gathers the weights of an ``engine`` until ``undo`` is closed. ``baseline`` counts DeepSpeed's own bytes."""

    def __init__(
        self, engine: Any, groups: Sequence[FlatGroup], exchange: FullShard, baseline: BaselineTraffic, undo: ExitStack
    ) -> None:
        self._optimizer = engine.optimizer
        self._groups = groups
        self._exchange = exchange
        self._baseline = baseline
        self._copy = WeightCopy(exchange)
        prove_all_gather(exchange, groups[0].own, self._by_deepspeed, library())
        exchange.note_float32(Counter({groups[0].buffer.dtype: 1}), IN_BFLOAT16)
        undo.enter_context(wrapped(engine.optimizer, "step", self._step))

    def _by_deepspeed(self, output: Tensor, own: Tensor) -> None:
        from deepspeed.runtime.zero.stage_1_and_2 import all_gather_dp_groups

        world = self._exchange.world
        rows = output.chunk(world.size)
        rows[world.rank].copy_(own)
        all_gather_dp_groups([output], [rows], [self._optimizer.dp_process_group], 1, len(output))

    def _step(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """DeepSpeed writes the own partition into the model, and then gathers. After an overflow, it does neither."""
        from deepspeed.runtime.zero import stage_1_and_2

        olds = [group.own.clone() for group in self._groups]
        with replaced(stage_1_and_2, "all_gather_dp_groups", lambda *_, **__: self._gather(olds)):
            return step(*args, **kwargs)

    def _gather(self, olds: Sequence[Tensor]) -> None:
        hosts = self._exchange.hosts
        copies = [group.copy for group in self._groups]
        parts = []
        for rows, old in zip(copies, olds, strict=True):
            parts.append(CopiedPart.of_rows(hosts, rows, new=rows[hosts.host].clone()))
            rows[hosts.host] = old
        self._copy.find_changes(parts, compares=True, may_differ=True)
        checked = self._copy.find_changes(parts, may_differ=True)  # sends the first call's messages, and reads their checksums
        if checked.differed:
            self._exchange.log_once(HAVE_DIFFERED)
        for group, rows, part in zip(self._groups, copies, parts, strict=True):
            self._copy.refresh(part)
            self._exchange.gather_inside_(group.buffer.view(torch.uint8), rows.view(torch.uint8))
            self._baseline.num_bytes += ring_bytes("all_gather", group.buffer.nbytes, group.buffer.is_cuda)
