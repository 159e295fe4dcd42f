"""The settings of ``disttrain attach``."""

from collections.abc import Sequence

from disttrain.config.overrides import from_overrides
from disttrain.core.component import Config
from disttrain.optim import OptimizerConfig
from disttrain.strategies import AutoConfig, StrategyConfig


class AttachedLayers(Config):
    imports: tuple[str, ...] = ()
    strategy: StrategyConfig = AutoConfig()
    optimizer: OptimizerConfig | None = None


def layers_of(overrides: Sequence[str]) -> AttachedLayers:
    """Raises a ConfigError with every mistake in the overrides."""
    return from_overrides(list(overrides), AttachedLayers)
