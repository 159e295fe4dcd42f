"""Strategies: the messages that workers exchange, and when.

Those that average gradients in every step are in ``every_step.py``. ``local_updates/`` has those that exchange models after many
steps, and ``gossip/`` those whose workers hear from a few peers. Every strategy needs an import below.
"""

from disttrain.strategies.auto.strategy import AutoConfig as AutoConfig
from disttrain.strategies.base import (
    LocalConfig as LocalConfig,
    Strategy as Strategy,
    StrategyConfig as StrategyConfig,
    strategies as strategies,
)
from disttrain.strategies.every_step import (
    CompressedConfig as CompressedConfig,
    DDPCastConfig as DDPCastConfig,
    DDPConfig as DDPConfig,
)
from disttrain.strategies.gossip.a2cid2 import A2CiD2Config as A2CiD2Config
from disttrain.strategies.gossip.choco import ChocoConfig as ChocoConfig
from disttrain.strategies.gossip.dpsgd import DPSGDConfig as DPSGDConfig
from disttrain.strategies.gossip.gradient_push import StochasticGradientPushConfig as StochasticGradientPushConfig
from disttrain.strategies.gossip.noloco import NoLoCoConfig as NoLoCoConfig
from disttrain.strategies.gossip.quasi_global import QuasiGlobalMomentumConfig as QuasiGlobalMomentumConfig
from disttrain.strategies.gossip.tracking import GradientTrackingConfig as GradientTrackingConfig
from disttrain.strategies.local_updates.co2 import CO2Config as CO2Config
from disttrain.strategies.local_updates.diloco import (
    DiLoCoConfig as DiLoCoConfig,
    LocalSGDConfig as LocalSGDConfig,
    SlowMoConfig as SlowMoConfig,
    StreamingDiLoCoConfig as StreamingDiLoCoConfig,
)
from disttrain.strategies.local_updates.overlap_local_sgd import OverlapLocalSGDConfig as OverlapLocalSGDConfig
from disttrain.strategies.local_updates.thin_link import ThinLinkConfig as ThinLinkConfig
from disttrain.strategies.one_byte import OneByteConfig as OneByteConfig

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
    "GradientTrackingConfig",
    "LocalConfig",
    "LocalSGDConfig",
    "NoLoCoConfig",
    "OneByteConfig",
    "OverlapLocalSGDConfig",
    "QuasiGlobalMomentumConfig",
    "SlowMoConfig",
    "StochasticGradientPushConfig",
    "Strategy",
    "StrategyConfig",
    "StreamingDiLoCoConfig",
    "ThinLinkConfig",
    "strategies",
]
