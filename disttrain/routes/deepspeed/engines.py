"""Puts the parts of one engine's route together, and knows which models have one."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
from torch import nn
from torch.compiler import disable as uncompiled

from disttrain.core.formatting import readable_bytes
from disttrain.core.wrapping import UncopiedHook, wrapped
from disttrain.routes.account import BaselineTraffic
from disttrain.routes.deepspeed.account import ZeroAccount
from disttrain.routes.deepspeed.flat_gradients import FlatGradients
from disttrain.routes.deepspeed.flat_groups import FlatGroup
from disttrain.routes.deepspeed.flat_weights import FlatWeights
from disttrain.routes.deepspeed.stage3_gradients import Stage3Gradients
from disttrain.routes.deepspeed.stage3_weights import Stage3Weights
from disttrain.routes.deepspeed.support import library, trains
from disttrain.routes.shard_exchange.exchange import HOW_WEIGHTS_TRAVEL, FullShard
from disttrain.routes.shard_exchange.proof import refuse_a_difference

_ATTACHED = WeakKeyDictionary[nn.Module, "ref[AttachedEngine]"]()


class AttachedEngine:
    """Replaces the collectives of an ``engine`` until :meth:`close`. The engine's module keeps this object alive.

    Without an ``exchange``, DeepSpeed keeps its collectives, and the ``account`` only counts them.

    Attributes:
        description: says what travels, and which memory that takes.
    """

    description = ""
    _flat_gradients: FlatGradients | None = None

    def __init__(self, engine: Any, exchange: FullShard | None, account: ZeroAccount) -> None:
        self._engine = engine
        self._account = account
        with ExitStack() as undo:  # a proof may fail
            if exchange is not None:
                if engine.fp16_enabled():
                    exchange.loss_scale = lambda: engine.optimizer.loss_scale
                replace = self._replace_in_stage_3 if engine.zero_optimization_stage() == 3 else self._replace_in_flat_groups
                self.description = replace(exchange, account.baseline, undo)
            undo.enter_context(engine.module.register_forward_pre_hook(UncopiedHook(uncompiled(self._before_forward))))
            undo.enter_context(wrapped(engine, "step", self._step))
            _ATTACHED[engine.module] = ref(self)
            undo.callback(_ATTACHED.pop, engine.module)
            self._undo = undo.pop_all()

    def _replace_in_stage_3(self, exchange: FullShard, baseline: BaselineTraffic, undo: ExitStack) -> str:
        engine = self._engine
        weights = Stage3Weights(engine, exchange, baseline, undo)
        undo.enter_context(wrapped(engine, "destroy", self._destroy))
        if trains(engine):
            Stage3Gradients(engine, exchange, weights.copy_bytes, baseline, undo)
            return exchange.description(weights.copy_bytes)
        if not exchange.keeps_a_copy:
            return "the weights of a frozen engine travel whole in every gather, because no copy of them is kept"
        size = readable_bytes(weights.copy_bytes)
        return f"the weights of a frozen engine travel only if they change. Their copy takes {size} in each process"

    def _replace_in_flat_groups(self, exchange: FullShard, baseline: BaselineTraffic, undo: ExitStack) -> str:
        engine = self._engine
        groups = [FlatGroup(engine.optimizer, index, exchange.hosts) for index in range(len(engine.optimizer.bit16_groups))]
        are_as_expected = all(group.is_as_deepspeed_has_it() for group in groups)
        what = "" if are_as_expected else "it lays out the partitions in a way that disttrain does not know"
        refuse_a_difference(exchange, "all-gather", library(), what)
        FlatWeights(engine, groups, exchange, baseline, undo)
        self._flat_gradients = FlatGradients(engine, groups, exchange, baseline, undo)
        size = readable_bytes(self._flat_gradients.sums_bytes)
        return (f"the optimizer stays sharded over {exchange.how_gradients_travel}, and {HOW_WEIGHTS_TRAVEL}. The "
                f"host's sums of the gradients take {size} in each process")  # fmt: skip

    def _before_forward(self, *_: Any) -> None:
        if torch.is_grad_enabled():
            self._account.before_pass()
        if self._flat_gradients is not None:
            self._flat_gradients.before_forward()

    def _step(self, step: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """A loop may call it after every pass. The optimizer steps only after a step's last."""
        steps_before = self._engine.global_steps
        step(*args, **kwargs)
        if self._engine.global_steps > steps_before:
            self._account.after_step()

    def _destroy(self, destroy: Callable[[], None]) -> None:
        self._undo.close()
        destroy()

    def close(self) -> None:
        """Gives DeepSpeed its own collectives back, and frees the copy. All processes must call it, between two steps."""
        self._undo.close()


def initialize_anew(initialize: Callable[..., None], engine: Any, /, *args: Any, **kwargs: Any) -> None:
    """Calls an engine's ``__init__``. An earlier engine of the same model gives up its route first."""
    earlier = attached_engine_of(kwargs.get("model"))
    if earlier is not None:
        earlier.close()
    initialize(engine, *args, **kwargs)


def attached_engine_of(module: Any) -> AttachedEngine | None:
    attached = _ATTACHED.get(module) if isinstance(module, nn.Module) else None
    return None if attached is None else attached()
