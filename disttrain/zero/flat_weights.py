"""Replaces the all-gather after a step of ZeRO-1 and 2. Every process has the whole model, so the model itself is the copy.

Each owner sends the difference between its new partition and the model. All add it, the owner too, so all compute with one model.
Only the optimizer's master weights are exact then. Before the model is saved, it is settled: it gets these exactly.

Differences never repair unequal models. So a parameter that anything else has written travels exactly after the next step.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.core.log import logger
from disttrain.core.wrapping import UncopiedHook, replaced, wrapped
from disttrain.driver.full_shard.proof import prove_all_gather
from disttrain.driver.gain import BaselineTraffic
from disttrain.strategies.full_shard.exchange import FullShard
from disttrain.strategies.full_shard.weights import send_differences_, send_exactly_
from disttrain.strategies.full_shard.writes import WriteWatch
from disttrain.zero.backend import ring_bytes
from disttrain.zero.flat_groups import FlatGroup
from disttrain.zero.meeting import StoreMeetings
from disttrain.zero.support import library

ALONE = (
    "only some processes ask for the model's state dict, so it has the weights that passes compute with. These lack a part of "
    "the last step's update. For exact ones, call state_dict() in all processes, or set strategy.weight_bits=exact"
)
ASKED_FOR = "note: whenever the program asks for a state dict after a step, all weights travel exactly"
WRITTEN = "note: the program changes weights outside DeepSpeed's step. Each time, those travel exactly after the next step"


class FlatWeights:
    """Gathers the weights of an ``engine`` until ``undo`` is closed. ``baseline`` counts DeepSpeed's own bytes."""

    def __init__(
        self, engine: Any, groups: Sequence[FlatGroup], exchange: FullShard, baseline: BaselineTraffic, undo: ExitStack
    ) -> None:
        self._optimizer = engine.optimizer
        self._groups = groups
        self._exchange = exchange
        self._baseline = baseline
        prove_all_gather(exchange, groups[0].own, self._by_deepspeed, library())
        self._parameters = [parameter for group in groups for parameter in group.slices]
        self._writes = WriteWatch(self._vectors)
        self._meetings = StoreMeetings(exchange.world)
        self._steps = 0
        self._is_settled = True  # equal in all processes, as the next one is
        self._begins_anew = True  # as a resumed run does, whose first step sends all weights exactly
        self._has_warned = False
        undo.enter_context(wrapped(engine.optimizer, "step", self._step))
        undo.enter_context(wrapped(engine, "save_checkpoint", self._save_checkpoint))
        undo.enter_context(wrapped(engine, "load_checkpoint", self._load_checkpoint))
        undo.enter_context(wrapped(engine, "save_16bit_model", self._save_16bit_model))
        for module in engine.module.modules():
            hook = UncopiedHook(partial(self._before_state_dict, module is engine.module))
            undo.enter_context(module.register_state_dict_pre_hook(hook))

    def _vectors(self) -> list[Tensor]:
        return [vector for group in self._groups for vector in group.vectors()]

    def _by_deepspeed(self, output: Tensor, own: Tensor) -> None:
        from deepspeed.runtime.zero.stage_1_and_2 import all_gather_dp_groups

        world = self._exchange.world
        rows = output.chunk(world.size)
        rows[world.rank].copy_(own)
        all_gather_dp_groups([output], [rows], [self._optimizer.dp_process_group], 1, len(output))

    # --- steps ---------------------------------------------------------------------------------------------------------

    def _step(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """DeepSpeed writes the own partition into the model, and then gathers. After an overflow, it does neither."""
        from deepspeed.runtime.zero import stage_1_and_2

        gather: Callable[[], None] = self._gather_exactly
        if self._exchange.weight_compressor is not None and not self._begins_anew:
            gather = partial(self._gather_differences, [group.own.clone() for group in self._groups], self._written_anywhere())
        with replaced(stage_1_and_2, "all_gather_dp_groups", lambda *_, **__: self._gather(gather)):
            return step(*args, **kwargs)

    def _written_anywhere(self) -> list[Tensor]:
        """Returns the parameters that anything else has written since the last step, in any process. It waits for a GPU."""
        self._writes.compare()
        flags = self._exchange.hosts.largest(self._writes.have_changed.to("cpu", torch.uint8)).tolist()
        if any(flags):
            self._exchange.log_once(WRITTEN)
        return [parameter for parameter, flag in zip(self._parameters, flags, strict=True) if flag]

    def _gather(self, gather: Callable[[], None]) -> None:
        gather()
        self._steps += 1
        self._begins_anew = False
        self._baseline.num_bytes += sum(
            ring_bytes("all_gather", each.buffer.nbytes, each.buffer.is_cuda) for each in self._groups
        )
        if self._exchange.weight_compressor is not None:
            self._writes.note()
            self._writes.have_changed.zero_()

    def _gather_exactly(self) -> None:
        hosts = self._exchange.hosts
        for group in self._groups:
            hosts.across.run(partial(send_exactly_, hosts, group.copy, group.own, [slice(0, group.width)]))
            self._gather_inside(group)
        self._is_settled = True

    def _gather_differences(self, olds: Sequence[Tensor], written: Sequence[Tensor]) -> None:
        for group, old in zip(self._groups, olds, strict=True):
            new = group.own.clone()
            group.own.copy_(old)
            self._exchange.hosts.across.run(partial(self._send, group, new, group.columns_of(written)))
            self._gather_inside(group)
        self._is_settled = False

    def _send(self, group: FlatGroup, new: Tensor, written: list[slice]) -> None:
        """Brings the rows that this process handles near each host's ``new`` partition."""
        exchange = self._exchange
        assert exchange.weight_compressor is not None
        if sum(columns.stop - columns.start for columns in written) < group.width:
            send_exactly_(exchange.hosts, group.copy, new, written)
            messages = exchange.plan(group.ranges(), exchange.weight_compressor)
            are_finite = send_differences_(exchange.hosts, group.copy, new, messages, exchange.weight_compressor)
            if torch.cat(are_finite).all():  # one weight that is not finite spoils its whole message
                return
        send_exactly_(exchange.hosts, group.copy, new, [slice(0, group.width)])

    def _gather_inside(self, group: FlatGroup) -> None:
        self._exchange.gather_inside_(group.buffer.view(torch.uint8), group.copy.view(torch.uint8))

    # --- saving --------------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        """Gives the model the weights that it would have under DeepSpeed alone. All processes must call it."""
        if self._is_settled:
            return
        self._writes.compare()
        pairs = zip(self._vectors(), self._writes.have_changed.tolist(), strict=True)
        written = [(vector, vector.to("cpu", copy=True)) for vector, has_changed in pairs if has_changed]
        for group, master in zip(self._groups, self._optimizer.single_partition_of_fp32_groups, strict=True):
            group.own.copy_(master.detach())
        self._gather_exactly()
        for vector, values in written:  # what the program has written since the step stays
            vector.copy_(values)
        self._writes.note()

    def _save_16bit_model(self, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self.settle()
        return save(*args, **kwargs)

    def _save_checkpoint(self, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self.settle()
        self._begins_anew = True
        return save(*args, **kwargs)

    def _load_checkpoint(self, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self.settle()  # it may load only some parameters, or none
        self._begins_anew = True
        return load(*args, **kwargs)

    def _before_state_dict(self, is_the_model: bool, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        """A process may be alone here. An inner module without a ``prefix`` is the one whose state dict was asked for."""
        if self._is_settled or (prefix and not is_the_model):
            return
        if self._meetings.all_turn_up(self._steps):
            self._exchange.log_once(ASKED_FOR)
            self.settle()
        elif not self._has_warned:
            self._has_warned = True
            logger.warning(ALONE)
