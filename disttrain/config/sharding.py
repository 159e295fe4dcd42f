"""The settings that ``training.sharding=fsdp`` cannot be combined with."""

from disttrain.strategies import StrategyConfig
from disttrain.strategies.needs import SHARDED, refuse_unmet


def check_strategy(strategy: StrategyConfig) -> None:
    """Raises a ValueError unless sharded workers can train under a strategy."""
    if strategy.buffers == "recalibrate":
        raise ValueError("sharding=fsdp cannot compute buffers again: set strategy.buffers=average")
    try:
        refuse_unmet(strategy.needs(), SHARDED)
    except ValueError as error:
        raise ValueError(f"sharding=fsdp: {error}") from None
