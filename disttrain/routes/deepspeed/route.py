"""Begins the route for a DeepSpeed engine, puts its parts together, and knows which models have one."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
from torch import nn
from torch.compiler import disable as uncompiled

from disttrain.core.errors import UserError
from disttrain.core.formatting import readable_bytes
from disttrain.core.wrapping import UncopiedHook, replaced, wrapped
from disttrain.routes.base import UNSAVED_ERRORS, BaselineTraffic, Route, RouteSetup
from disttrain.routes.deepspeed import support
from disttrain.routes.deepspeed.flat_gradients import FlatGradients
from disttrain.routes.deepspeed.flat_groups import FlatGroup
from disttrain.routes.deepspeed.flat_weights import FlatWeights
from disttrain.routes.deepspeed.stage3_gradients import Stage3Gradients
from disttrain.routes.deepspeed.stage3_weights import Stage3Weights
from disttrain.routes.deepspeed.support import library, trains
from disttrain.routes.handshake import connect
from disttrain.routes.refusals import refuse_other_accelerators
from disttrain.routes.shard_exchange.exchange import HOW_WEIGHTS_TRAVEL, FullShard, processes_per_host
from disttrain.routes.shard_exchange.proof import refuse_a_difference
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.worlds.world import World

ON_ONE_HOST = (
    "the run has one host, so DeepSpeed keeps its own collectives, and {name} changes nothing. To compress on a slow bus too, "
    "set strategy.group_size=1, or to the number of GPUs that have a fast link and may share a copy of the weights"
)
UNKNOWN_VERSION = (
    "note: disttrain was tested with DeepSpeed {oldest} to {newest}. It accepts {library}, because that has the same inner "
    "functions, and has passed the proofs at the start"
)
ATTACHED_ALREADY = (
    "this DeepSpeed engine's model has a strategy already: call finish() on that first. If the command `disttrain attach` has "
    "given it, start the program without that command, or remove its call of disttrain.attach()"
)
_ATTACHED = WeakKeyDictionary[nn.Module, "ref[EngineRoute]"]()


def begin(engine: Any, setup: RouteSetup, undo: ExitStack) -> Route:
    """Replaces an engine's collectives, unless there is nothing to gain. Each engine has its own steps, and so its own route."""
    config = setup.config
    support.refuse_other_strategies(config)
    if attached_engine_of(engine.module) is not None:
        raise UserError(ATTACHED_ALREADY)
    world, seed = connect(None, engine.device, setup)
    is_silent = engine.zero_optimization_stage() == 0 and not trains(engine)
    exchange = None
    if isinstance(config, InGroupsConfig) and processes_per_host(world, config) < world.size and not is_silent:
        refuse_other_accelerators(engine.device)
        exchange = FullShard(world, config, seed)
        support.refuse_unsupported(engine, exchange.keeps_a_copy)
    return EngineRoute(engine, world, exchange, undo)


class EngineRoute(Route):
    """Replaces the collectives of an ``engine``. Without an ``exchange``, DeepSpeed keeps them, and the account counts them."""

    baseline: BaselineTraffic
    _what_travels = ""
    _flat_gradients: FlatGradients | None = None

    def __init__(self, engine: Any, world: World, exchange: FullShard | None, undo: ExitStack) -> None:
        super().__init__(world, undo)
        self.baseline = BaselineTraffic("DeepSpeed", is_estimate=True, codes_weights=True)
        self._engine = engine
        self._exchange = exchange
        self.report_steps(lambda: None, lambda: None)
        if exchange is not None:
            if engine.fp16_enabled():
                exchange.loss_scale = lambda: engine.optimizer.loss_scale
            replace = self._replace_in_stage_3 if engine.zero_optimization_stage() == 3 else self._replace_in_flat_groups
            self._what_travels = replace(exchange, self.baseline, undo)
        undo.enter_context(engine.module.register_forward_pre_hook(UncopiedHook(uncompiled(self._before_forward))))
        undo.enter_context(wrapped(engine, "step", self._step))
        _ATTACHED[engine.module] = ref(self)
        undo.callback(_ATTACHED.pop, engine.module)

    @property
    def replaces_collectives(self) -> bool:
        return self._exchange is not None

    @property
    def description(self) -> str:
        return self._what_travels

    def announcement(self, name: str, is_the_default: bool = False) -> Iterator[str]:
        exchange = self._exchange
        if exchange is not None:
            yield f"{name} runs under ZeRO-{self._engine.zero_optimization_stage():d}: {self.description}"
        if not trains(self._engine):
            return
        if exchange is None:
            yield ON_ONE_HOST.format(name=name) if name != "ddp" else "DeepSpeed keeps its own collectives"
            return
        if not support.is_a_known_version():
            yield UNKNOWN_VERSION.format(oldest=support.OLDEST, newest=support.NEWEST, library=library())
        if exchange.keeps_errors:
            yield UNSAVED_ERRORS.format(name=name, errors="error feedback")

    def report_steps(self, before_pass: Callable[[], None], after_step: Callable[[], None]) -> None:
        self._before_pass = before_pass
        self._after_step = after_step

    def _replace_in_stage_3(self, exchange: FullShard, baseline: BaselineTraffic, undo: ExitStack) -> str:
        engine = self._engine
        weights = Stage3Weights(engine, exchange, baseline, undo)
        undo.enter_context(wrapped(engine, "destroy", self._destroy))
        if trains(engine):
            Stage3Gradients(engine, exchange, weights.copy_bytes, baseline, undo)
            instead = ". It takes the place of zero_hpz_partition_size" if weights.secondary_shards.were_asked_for else ""
            return exchange.description(weights.copy_bytes) + instead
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
            self._before_pass()
        if self._flat_gradients is not None:
            self._flat_gradients.before_forward()

    def _step(self, step: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """A loop may call it after every pass. The optimizer steps only after a step's last."""
        steps_before = self._engine.global_steps
        step(*args, **kwargs)
        if self._engine.global_steps > steps_before:
            self._after_step()

    def _destroy(self, destroy: Callable[[], None]) -> None:
        self.close()
        destroy()


def after_each_new_engine(call: Callable[[Any], None]) -> AbstractContextManager[None]:
    """Context in which ``call`` gets each engine that the program builds."""
    from deepspeed import DeepSpeedEngine

    original = DeepSpeedEngine.__init__

    def initialize(engine: Any, /, *args: Any, **kwargs: Any) -> None:
        initialize_anew(original, engine, *args, **kwargs)
        call(engine)

    return replaced(DeepSpeedEngine, "__init__", initialize)


def initialize_anew(initialize: Callable[..., None], engine: Any, /, *args: Any, **kwargs: Any) -> None:
    """Calls an engine's ``__init__``. An earlier engine of the same model gives up its route first."""
    earlier = attached_engine_of(kwargs.get("model"))
    if earlier is not None:
        earlier.close()
    initialize(engine, *args, **kwargs)


def attached_engine_of(module: Any) -> EngineRoute | None:
    attached = _ATTACHED.get(module) if isinstance(module, nn.Module) else None
    return None if attached is None else attached()
