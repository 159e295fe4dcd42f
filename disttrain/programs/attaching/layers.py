"""The settings of ``disttrain attach``."""

from collections.abc import Sequence

from disttrain.config.overrides import from_overrides
from disttrain.core.component import Config
from disttrain.core.errors import UserError
from disttrain.optim import OptimizerConfig
from disttrain.strategies import AutoConfig, QuantizedConfig, StrategyConfig


class AttachedLayers(Config):
    imports: tuple[str, ...] = ()
    strategy: StrategyConfig = QuantizedConfig()
    optimizer: OptimizerConfig | None = None


class LayersOfASite(AttachedLayers):
    strategy: StrategyConfig = AutoConfig()


def layers_of(overrides: Sequence[str], joins: bool = False) -> AttachedLayers:
    """Raises a ConfigError with every mistake in the overrides."""
    return from_overrides(list(overrides), LayersOfASite if joins else AttachedLayers)


def as_settings_of_auto(overrides: Sequence[str]) -> StrategyConfig | None:
    """Returns ``auto`` with the overrides, for a run that has begun under it; None if they name a strategy, or do not fit."""
    try:
        strategy = from_overrides(list(overrides), LayersOfASite).strategy
        return None if strategy.name == layers_of(overrides).strategy.name else strategy
    except UserError:
        return None
