"""Strategies with the constructors of the first release, which took settings. Today's take their config."""

# ruff: noqa: N802

import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from disttrain.compression import EF14
from disttrain.core.parameters import lay_out
from disttrain.core.tensors import first_difference
from disttrain.driver.ddp.hook import DDPRoute
from disttrain.legacy import old_strategies
from disttrain.legacy.old_strategies import (
    CoCoDSGDConfig as CoCoDSGDConfig,
    EagerDiLoCoConfig as EagerDiLoCoConfig,
    PredictedMeanConfig as PredictedMeanConfig,
)
from disttrain.legacy.variants import variant
from disttrain.strategies import CompressedConfig, DDPCastConfig, DDPConfig, Strategy
from disttrain.strategies.gossip import choco, engine as gossip, gossip as dpsgd, gradient_push, noloco, quasi_global, tracking
from disttrain.strategies.local_updates import co2_config, diloco, engine, outer_step as outer_steps, overlap_local_sgd
from disttrain.worlds import TorchWorld
from disttrain.worlds.traffic import all_reduce_wire_bytes

INSTEAD = {
    "DDP Compressed DPSGD Gossip Choco GradientTracking NoLoCo QuasiGlobalMomentum StochasticGradientPush DiLoCo OneBehind "
    "OverlapLocalSGD LocalUpdates OuterStep Clip Penalty": "build a strategy from its config, as in DiLoCoConfig().build()",
    "PredictedMean PredictedMeanConfig EagerDiLoCoConfig": "ThinLinkConfig sends fewer bytes",
    "CoCoDSGDConfig": "write ThinLinkConfig with Identity(), momentum_pull=0 and a delay equal to period",
    "GradientCompression compress_gradients": 'write disttrain.attach(ddp, optimizer, "compressed", compressor=…)',
    "suggest_period": "`disttrain plan` chooses a period for a link",
}


def suggest_period(payload_bytes: int, num_workers: int, bits_per_second: float, step_seconds: float) -> int:
    """Returns the least number of local steps that take as long as a round's all-reduce."""
    if min(payload_bytes, num_workers, bits_per_second, step_seconds) <= 0:
        raise ValueError("payload_bytes, num_workers, bits_per_second and step_seconds must be positive")
    return max(1, math.ceil(8 * all_reduce_wire_bytes(payload_bytes, num_workers) / bits_per_second / step_seconds))


def _given(**settings: Any) -> dict[str, Any]:
    return {key: value for key, value in settings.items() if value is not None}


# --- gradients in every step -------------------------------------------------------------------------------------------------


class DDP(DDPConfig.runs):  # type: ignore[valid-type, misc]
    def __init__(self, reducer: Any, find_unused_parameters: bool = False) -> None:
        dtype = {torch.bfloat16: "bf16", torch.float16: "fp16"}.get(getattr(reducer, "dtype", torch.float32))
        kind = DDPConfig if dtype is None else DDPCastConfig
        if dtype is not None:
            self.__class__ = kind.runs  # type: ignore[assignment]
        kind.runs.__init__(self, kind(find_unused_parameters=find_unused_parameters, **_given(dtype=dtype)))


class Compressed(CompressedConfig.runs):  # type: ignore[valid-type, misc]
    def __init__(
        self,
        compressor: Any,
        feedback: Any = None,
        reducer: Any = "auto",
        warmup_steps: int = 0,
        checksum_every: int = 0,
        find_unused_parameters: bool = False,
    ) -> None:
        own = {"reducer": reducer, "warmup_steps": warmup_steps, "find_unused_parameters": find_unused_parameters}
        super().__init__(CompressedConfig(compressor=compressor, feedback=feedback or EF14(), **own))


class GradientCompression:
    """The compression that :func:`compress_gradients` has put into a DDP module."""

    def __init__(self, strategy: Strategy) -> None:
        self._strategy = strategy
        self.traffic = strategy.world.traffic
        self.description = strategy.description

    def _live(self) -> dict[str, Tensor]:
        world = self._strategy.world
        self._strategy.settle()
        return self._strategy.shared | self._strategy.local | {"rank_and_size": torch.tensor([int(world.positions), world.size])}

    def state_dict(self) -> dict[str, Tensor]:
        return {name: tensor.clone() for name, tensor in self._live().items()}

    def load_state_dict(self, state_dict: dict[str, Tensor]) -> None:
        live = self._live()
        if found := first_difference(live, state_dict):
            raise ValueError("the state is of another model or compression: {0} is {2} in it, and {1} here".format(*found))
        if not torch.equal(live["rank_and_size"], state_dict["rank_and_size"]):
            raise ValueError("the state is of rank {} of {}".format(*state_dict["rank_and_size"].tolist()))
        for name, tensor in live.items():
            tensor.copy_(state_dict[name])


def compress_gradients(
    ddp: Any,
    compressor: Any,
    feedback: Any = None,
    *,
    reducer: Any = "auto",
    warmup_steps: int = 0,
    seed: int = 0,
    scaler: Any = None,
) -> GradientCompression:
    """Registers a communication hook that compresses the gradients of a DDP module."""
    unused = bool(ddp.find_unused_parameters or ddp.static_graph)
    strategy = Compressed(compressor, feedback, reducer, warmup_steps, find_unused_parameters=unused)
    strategy.context.loss_scale = None if scaler is None else scaler.get_scale
    reduced = {id(parameter) for parameter in ddp._module_parameters}
    named = [(name, parameter) for name, parameter in ddp.module.named_parameters() if id(parameter) in reduced]
    world = TorchWorld(ddp.process_group)
    strategy.begin(named[0][1].new_empty(1, 0), lay_out(named), world, seed)
    ddp.register_comm_hook(None, DDPRoute(strategy, dict(named), ddp).reduce)
    return GradientCompression(strategy)


# --- gossip ------------------------------------------------------------------------------------------------------------------


def _gossip(kind: Any, topology: Any, communication: Any = None, period: int = 1, merge: bool = True, **own: Any) -> Any:
    return kind(topology=topology, period=period, merge=merge, **_given(communication=communication), **own)


class Gossip(gossip.Gossip):
    def __init__(self, topology: Any, communication: Any = None, period: int = 1, merge: bool = True) -> None:
        super().__init__(_gossip(dpsgd.DPSGDConfig, topology, communication, period, merge))


class DPSGD(dpsgd.DPSGD):
    def __init__(
        self, order: str = "combine_while_adapt", delay: int = 0, mixing_rate: float = 1.0, group_size: int = 1, **settings: Any
    ) -> None:
        own: dict[str, Any] = {"order": order, "delay": delay, "mixing_rate": mixing_rate, "group_size": group_size}
        super().__init__(_gossip(dpsgd.DPSGDConfig, **own, **settings))


class Choco(choco.Choco):
    def __init__(self, compressor: Any, consensus_lr: float | None = None, **settings: Any) -> None:
        super().__init__(_gossip(choco.ChocoConfig, compressor=compressor, consensus_lr=consensus_lr, **settings))


class GradientTracking(tracking.GradientTracking):
    def __init__(self, topology: Any, communication: Any = None, period: int = 1, merge: bool = True) -> None:
        super().__init__(_gossip(tracking.GradientTrackingConfig, topology, communication, period, merge))


class StochasticGradientPush(gradient_push.StochasticGradientPush):
    def __init__(self, topology: Any, communication: Any = None, period: int = 1, merge: bool = True) -> None:
        super().__init__(_gossip(gradient_push.StochasticGradientPushConfig, topology, communication, period, merge))


class NoLoCo(noloco.NoLoCo):
    def __init__(self, outer_lr: float = 0.7, outer_momentum: float = 0.5, pull: float = 0.7, **settings: Any) -> None:
        super().__init__(_gossip(noloco.NoLoCoConfig, outer_lr=outer_lr, outer_momentum=outer_momentum, pull=pull, **settings))


class QuasiGlobalMomentum(quasi_global.QuasiGlobalMomentum):
    def __init__(self, momentum: float = 0.9, average: float = 0.9, **settings: Any) -> None:
        super().__init__(_gossip(quasi_global.QuasiGlobalMomentumConfig, momentum=momentum, average=average, **settings))


# --- local updates -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Clip:
    threshold: float | None = None
    mode: str = "value"


@dataclass(frozen=True)
class Penalty:
    name: str = "none"
    value: float = 1.0


def OuterStep(lr: float = 1.0, momentum: float = 0.0, nesterov: bool = False, clip: Clip = Clip()) -> outer_steps.OuterStep:
    if clip.threshold is not None and clip.mode == "norm":
        return old_strategies.ClippedByNorm(lr, momentum, nesterov, longest=clip.threshold)
    return outer_steps.OuterStep(lr, momentum, nesterov, clip.threshold)


class _AnyRounds(diloco.LocalSGDConfig):
    delay: int = 0
    fragments: int = 1
    mix: float = 0.0


def _common(compression: Any = None, **settings: Any) -> dict[str, Any]:
    if compression is not None:
        raise TypeError("compression was an inner object of the first release: give a compressor to the strategy's config")
    return settings


class LocalUpdates(engine.LocalUpdates):
    def __init__(
        self,
        period: int,
        outer: Any,
        delay: int = 0,
        fragments: int = 1,
        warmup_steps: int = 0,
        compression: Any = None,
        group_size: int = 1,
        inner: str = "ddp",
        find_unused_parameters: bool = False,
    ) -> None:
        common = _common(compression, group_size=group_size, inner=inner, find_unused_parameters=find_unused_parameters)
        super().__init__(_AnyRounds(period=period, delay=delay, fragments=fragments, warmup_steps=warmup_steps, **common))
        self.outer = outer


class DiLoCo(diloco.DiLoCo):
    def __init__(self, period: int, outer: Any, delay: int = 0, mix: float = 0.0, fragments: int = 1, **common: Any) -> None:
        super().__init__(_AnyRounds(period=period, delay=delay, mix=mix, fragments=fragments, **_common(**common)))
        self.outer = outer


class OverlapLocalSGD(overlap_local_sgd.OverlapLocalSGD):
    def __init__(self, period: int, outer: Any, pull: float = 0.6, **common: Any) -> None:
        super().__init__(overlap_local_sgd.OverlapLocalSGDConfig(period=period, pull=pull, **_common(**common)))
        self.outer = outer


class PredictedMean(old_strategies.PredictedMean):
    def __init__(self, period: int, pull: float = 0.65, smoothing: float = 0.7, warmup_rounds: int = 0, **common: Any) -> None:
        own: dict[str, Any] = {"pull": pull, "smoothing": smoothing, "warmup_rounds": warmup_rounds}
        super().__init__(PredictedMeanConfig(period=period, **own, **_common(**common)))


class OneBehind(old_strategies.PenalisedCO2):
    def __init__(
        self, period: int, outer: Any, fresh: str = "wait", penalty: Penalty | None = None, warmup_rounds: int = 0, **common: Any
    ) -> None:
        penalty = penalty or Penalty()
        if fresh == "wait":
            own = {"penalty": penalty.name, "penalty_value": penalty.value if penalty.name == "constant" else None}
            kind = variant(co2_config.CO2Config, (old_strategies.with_co2_settings,))
            config = kind(period=period, warmup_rounds=warmup_rounds, **own, **_common(**common))
        elif fresh in ("share", "keep") and penalty.name == "none" and not warmup_rounds:
            config = (EagerDiLoCoConfig if fresh == "share" else CoCoDSGDConfig)(period=period, **_common(**common))
            self.__class__ = _OneBehindWithOwnDelta
        else:
            raise ValueError(f"fresh must be wait, or share or keep without a penalty and warmup_rounds; got {fresh!r}")
        super().__init__(config)
        self.outer = outer


class _OneBehindWithOwnDelta(old_strategies.WithOwnDelta, OneBehind):
    pass
