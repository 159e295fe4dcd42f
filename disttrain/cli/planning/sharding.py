"""The changes that ``training.sharding=fsdp`` makes to a plan, and the advice to set it."""

from disttrain.cli.planning.choice import Forecast, ForecastInputs
from disttrain.cli.planning.memory import MOST_DEVICES, MemoryEstimate
from disttrain.core.errors import UserError
from disttrain.recording.display import readable_bytes
from disttrain.strategies import DDPConfig
from disttrain.strategies.local_updates.config import LocalUpdatesConfig
from disttrain.strategies.thin_link.offload import state_bytes
from disttrain.training.config import LoadedConfig, RunConfig


def workers_and_devices(config: RunConfig, workers: int, devices: int | None) -> tuple[int, int]:
    """Returns the number of workers on the link, and of devices in each.

    As for ``train``, ``--workers`` without ``--devices`` counts the processes of one host, which form one worker if sharded.
    """
    if devices is None:
        return (1, workers) if config.is_sharded else (workers, 1)
    if not config.is_sharded:
        raise UserError("--devices is the number of GPUs that share one model: add training.sharding=fsdp, or remove it")
    if devices < 1:
        raise UserError(f"--devices: must be at least 1 (got {devices})")
    return workers, devices


def is_plain_fsdp(loaded: LoadedConfig, num_workers: int) -> bool:
    """Whether all processes share one model. For several hosts, a config that names no strategy is planned with ``auto``."""
    is_named = loaded.origins.get("strategy.name", "default") != "default"
    return isinstance(loaded.config.strategy, DDPConfig) and (is_named or num_workers == 1)


def memory_to_shard(memory: MemoryEstimate, loaded: LoadedConfig, situation: ForecastInputs, taken: Forecast) -> MemoryEstimate:
    """Returns the memory that a sharded worker divides among its devices, with the strategy's state.

    Unless the config asks for plain FSDP, a sharded worker makes rounds on any link.
    """
    if is_plain_fsdp(loaded, len(situation.workers)):
        return memory
    if taken.strategy is not None and (situation.is_sharded or isinstance(taken.strategy, LocalUpdatesConfig)):
        kept = memory.kept * (1 + taken.strategy.build().reduces_gradients)  # gradients go to the shard owners too
        return memory.with_strategy(taken.strategy.name, taken.memory_bytes + kept)
    return memory.with_strategy("rounds", state_bytes(True, False, situation.has_adam) * situation.layout.numel + memory.kept)


def advice_on_sharding(memory: MemoryEstimate, capacity: int) -> str:
    """Returns the line on how many devices a worker needs, for a model that does not fit into one."""
    if (devices := memory.devices_for(capacity)) is None:
        least = readable_bytes(memory.sharded(MOST_DEVICES).total)
        return f"training.sharding=fsdp alone is not enough: each of {MOST_DEVICES} devices would still need {least}"
    each = readable_bytes(memory.sharded(devices).total)
    return f"with training.sharding=fsdp, it fits on {devices} such devices for each worker: {each} on each"
