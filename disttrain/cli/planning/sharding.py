"""The changes that ``training.sharding=fsdp`` makes to a plan, the rows of plain FSDP, and the advice to set it."""

from disttrain.cli.planning.choice import Forecast, ForecastInputs, forecast
from disttrain.cli.planning.memory import MOST_DEVICES, MemoryEstimate
from disttrain.config import LoadedConfig
from disttrain.core.formatting import readable_bytes
from disttrain.strategies import AutoConfig, DDPConfig, StrategyConfig
from disttrain.strategies.auto.speedup import speedup_of_gradients
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.strategies.local_updates.config import LocalUpdatesConfig
from disttrain.strategies.thin_link.offload import state_bytes
from disttrain.worlds.traffic import all_gather_wire_bytes, all_reduce_wire_bytes

OVER_ALL_HOSTS, HYBRID = "ddp: FSDP over all hosts", "torch's hybrid FSDP, bf16"
PLAIN_FSDP = (
    "under strategy.name=ddp, one model is sharded over all hosts, and its weights cross the link twice in each pass. Torch's "
    "hybrid FSDP shards inside each host, as the other rows do; a script gets it by a hybrid mesh and a MixedPrecisionPolicy"
)


def forecasts_of_fsdp(situation: ForecastInputs, frozen_bytes: int) -> list[Forecast]:
    """Returns the forecasts of torch's two ways to shard a model on several hosts."""
    hybrid = forecast(DDPConfig(), situation._replace(entry_bytes=2))._replace(name=HYBRID, memory_bytes=0)
    return [forecast_over_all_hosts(situation, frozen_bytes), hybrid]


def forecast_over_all_hosts(situation: ForecastInputs, frozen_bytes: int) -> Forecast:
    """Each pass gathers the weights in forward and in backward, and reduces the gradients. Latency is left out."""
    size, trained_bytes = len(situation.workers) * situation.devices, situation.entry_bytes * situation.layout.numel
    gathered = situation.passes * all_gather_wire_bytes((trained_bytes + frozen_bytes) // size, size)
    reduced = situation.passes * all_reduce_wire_bytes(trained_bytes, size) / (2 if situation.has_gpus else 1)  # gloo all-reduces
    compute, rate = situation.compute_seconds, situation.link.bytes_per_second
    backward = situation.backward_share * compute
    seconds = max(compute - backward, gathered / rate) + max(backward, (gathered + reduced) / rate)
    worth = speedup_of_gradients(situation.speed, compute / seconds)
    return Forecast(DDPConfig(), seconds, max(0.0, 1 - compute / seconds), 2 * gathered + reduced, 0, worth, name=OVER_ALL_HOSTS)


def is_plain_fsdp(loaded: LoadedConfig, num_workers: int) -> bool:
    """Whether all processes share one model. For several hosts, a config that names no strategy is planned as advised."""
    if num_workers == 1 and loaded.config.training.sharding == "full":
        return True
    return isinstance(loaded.config.strategy, DDPConfig) and (named_strategy(loaded) is not None or num_workers == 1)


def named_strategy(loaded: LoadedConfig) -> StrategyConfig | None:
    """Returns the config's strategy, unless that is only the default."""
    return None if loaded.origins.get("strategy.name", "default") == "default" else loaded.config.strategy


def memory_to_shard(memory: MemoryEstimate, loaded: LoadedConfig, situation: ForecastInputs, taken: Forecast) -> MemoryEstimate:
    """Returns the memory that a sharded worker divides among its devices, with the strategy's state.

    ``auto`` keeps the state of its rounds on any link.
    """
    strategy, num_workers = taken.strategy, len(situation.workers)
    is_auto = isinstance(loaded.config.strategy, AutoConfig)
    if situation.is_sharded and num_workers > 1:
        has_no_strategy = not is_auto and (strategy is None or isinstance(strategy, DDPConfig))
    else:
        has_no_strategy = is_plain_fsdp(loaded, num_workers)
    if has_no_strategy:
        return memory
    memory = memory.with_communicators(situation._replace(is_sharded=True).communicators_of(strategy))
    if isinstance(strategy, InGroupsConfig) and not is_auto:
        sharded = forecast(strategy.model_copy(update={"group_size": None}), situation._replace(is_sharded=True))
        return memory.with_strategy(taken.title, sharded.memory_bytes)._replace(by_parts=situation.layout.numel)
    if strategy is not None and (situation.is_sharded or isinstance(strategy, LocalUpdatesConfig)):
        return memory.with_strategy(taken.name or strategy.name, taken.memory_bytes + memory.kept)
    return memory.with_strategy("rounds", state_bytes(True, False, situation.has_adam) * situation.layout.numel + memory.kept)


def memory_of_a_device(
    memory: MemoryEstimate, loaded: LoadedConfig, situation: ForecastInputs, taken: Forecast
) -> MemoryEstimate:
    """Returns the memory of each device of a sharded worker."""
    hosts = len(situation.workers) if taken.name == OVER_ALL_HOSTS else 1
    return memory_to_shard(memory, loaded, situation, taken).sharded(situation.devices, hosts)


def advice_on_sharding(memory: MemoryEstimate, capacity: int) -> str:
    """Returns the line on how many devices a worker needs, for a model that does not fit into one."""
    if (devices := memory.devices_for(capacity)) is None:
        least = readable_bytes(memory.sharded(MOST_DEVICES).total)
        return f"training.sharding=fsdp alone is not enough: each of {MOST_DEVICES} devices would still need {least}"
    each = readable_bytes(memory.sharded(devices).total)
    return f"with training.sharding=fsdp, it fits on {devices} such devices for each worker: {each} on each"
