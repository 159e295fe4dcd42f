"""Strategies are the communication algorithms: they decide what workers exchange, and when.

Begin with `base.py`, which has the interface and says which thread calls what. `every_step.py` then averages gradients as DDP
does, and `compressed.py` in few bits, once for each host (`in_groups.py`) and perhaps a step late (`delayed.py`).
`local_updates/` exchanges deltas after many local steps, as DiLoCo does, and `co2/` overlaps that with the next round.
`thin_link/` adds one-bit compression, and `auto/` chooses its settings from measurements. `gossip/` averages with a few peers,
which `topology/` names. The error feedback of EF21 and EControl is in `compression/feedback/`.

A strategy is registered when its module is imported, so every strategy needs a line below. Those with rounds are
imported when they are chosen.
"""

from typing import TYPE_CHECKING, Any

from disttrain.strategies import hints
from disttrain.strategies.base import LocalConfig, Strategy, StrategyConfig, strategies
from disttrain.strategies.compressed import CompressedConfig, EControlConfig, EF21Config, QuantizedConfig
from disttrain.strategies.every_step import DDPCastConfig, DDPConfig
from disttrain.strategies.one_byte import OneByteConfig

if TYPE_CHECKING:
    from disttrain.strategies.auto.strategy import AutoConfig
    from disttrain.strategies.co2.config import CO2Config
    from disttrain.strategies.gossip.a2cid2 import A2CiD2Config
    from disttrain.strategies.gossip.choco import ChocoConfig
    from disttrain.strategies.gossip.gossip import DPSGDConfig, RareGossipConfig
    from disttrain.strategies.gossip.gradient_push import StochasticGradientPushConfig
    from disttrain.strategies.gossip.noloco import NoLoCoConfig
    from disttrain.strategies.gossip.quasi_global import QuasiGlobalMomentumConfig
    from disttrain.strategies.gossip.tracking import GradientTrackingConfig
    from disttrain.strategies.local_updates.diloco import DiLoCoConfig, LocalSGDConfig, SlowMoConfig, StreamingDiLoCoConfig
    from disttrain.strategies.local_updates.overlap_local_sgd import OverlapLocalSGDConfig
    from disttrain.strategies.thin_link.config import ThinLinkConfig

__all__ = [
    "A2CiD2Config",
    "AutoConfig",
    "CO2Config",
    "ChocoConfig",
    "CompressedConfig",
    "DDPCastConfig",
    "DDPConfig",
    "DPSGDConfig",
    "DiLoCoConfig",
    "EControlConfig",
    "EF21Config",
    "GradientTrackingConfig",
    "LocalConfig",
    "LocalSGDConfig",
    "NoLoCoConfig",
    "OneByteConfig",
    "OverlapLocalSGDConfig",
    "QuantizedConfig",
    "QuasiGlobalMomentumConfig",
    "RareGossipConfig",
    "SlowMoConfig",
    "StochasticGradientPushConfig",
    "Strategy",
    "StrategyConfig",
    "StreamingDiLoCoConfig",
    "ThinLinkConfig",
    "strategies",
]

strategies.modules = {
    "a2cid2": "disttrain.strategies.gossip.a2cid2",
    "auto": "disttrain.strategies.auto.strategy",
    "choco": "disttrain.strategies.gossip.choco",
    "co2": "disttrain.strategies.co2.config",
    "diloco": "disttrain.strategies.local_updates.diloco",
    "dpsgd": "disttrain.strategies.gossip.gossip",
    "gossip": "disttrain.strategies.gossip.gossip",
    "gradient_tracking": "disttrain.strategies.gossip.tracking",
    "local_sgd": "disttrain.strategies.local_updates.diloco",
    "noloco": "disttrain.strategies.gossip.noloco",
    "overlap_local_sgd": "disttrain.strategies.local_updates.overlap_local_sgd",
    "quasi_global_momentum": "disttrain.strategies.gossip.quasi_global",
    "slowmo": "disttrain.strategies.local_updates.diloco",
    "stochastic_gradient_push": "disttrain.strategies.gossip.gradient_push",
    "streaming_diloco": "disttrain.strategies.local_updates.diloco",
    "thin_link": "disttrain.strategies.thin_link.config",
}


def __getattr__(name: str) -> Any:
    """Finds the config of a strategy with rounds, such as ``CO2Config``."""
    if name not in __all__:
        raise AttributeError(name)
    configs = [strategies[strategy_name] for strategy_name in strategies.modules]
    return next(config for config in configs if config.__name__ == name)
