"""The settings that ``training.sharding=fsdp`` cannot be combined with."""

from disttrain.driver.sharded.engines import engine_for
from disttrain.strategies import DDPConfig, StrategyConfig
from disttrain.strategies.local_updates.config import LocalUpdatesConfig


def check_strategy(strategy: StrategyConfig) -> None:
    """Raises a ValueError unless sharded workers can train under a strategy."""
    if strategy.buffers == "recalibrate":
        raise ValueError("sharding=fsdp cannot compute buffers again: set strategy.buffers=average")
    if isinstance(strategy, DDPConfig):
        return
    if isinstance(strategy, LocalUpdatesConfig) and strategy.group_size > 1:
        raise ValueError("sharding=fsdp makes one worker of a host's processes: remove strategy.group_size and strategy.inner")
    try:
        engine_for(strategy)
        strategy.check_elastic()  # the first process relays its worker's messages, as a store does
    except ValueError as error:
        raise ValueError(f"sharding=fsdp: {error}") from None
