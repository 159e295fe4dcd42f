"""The plan for a program under DeepSpeed's ZeRO, in 16 bits with master weights in float32. Latency is left out.

ZeRO-3 is a full shard like FSDP's. Under ZeRO-1 and 2, every device has the whole model. A strategy then sends the gradients
after backward, and the weights after the step, so no computing hides either.
"""

from disttrain.cli.planning.choice import Forecast, ForecastInputs
from disttrain.cli.planning.full_shard import forecasts_of_a_full_shard, memory_under_a_full_shard, with_seconds
from disttrain.cli.planning.memory import MemoryEstimate, MemoryItem
from disttrain.strategies import DDPConfig, StrategyConfig
from disttrain.strategies.auto.speedup import speedup_of_gradients
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.training.builtin_loop.footprint import divided
from disttrain.worlds.traffic import all_reduce_wire_bytes, all_to_all_wire_bytes

ENTRY_BYTES = 2
ALONE = "ddp: DeepSpeed alone"
ALL_ROWS = "in all rows, DeepSpeed trains with ZeRO-{stage} in 16 bits, and offloads nothing"


def forecasts_of_zero(stage: int, own: StrategyConfig, situation: ForecastInputs, frozen_bytes: int) -> list[Forecast]:
    """Returns the forecast of DeepSpeed alone, of the usual strategies, and of the config's ``own`` if that is another."""
    situation = situation._replace(entry_bytes=ENTRY_BYTES)
    alone, *others = forecasts_of_a_full_shard(own, situation, frozen_bytes)
    if stage == 3:
        return [alone._replace(name=ALONE), *others]
    with_a_copy = [each for each in others if getattr(each.strategy, "weight_bits", None) != "no_copy"]
    return [_alone_with_whole_models(stage, situation), *(_without_overlap(each, situation) for each in with_a_copy)]


def _alone_with_whole_models(stage: int, situation: ForecastInputs) -> Forecast:
    """DeepSpeed all-reduces during backward: under ZeRO-2 in each pass, and under ZeRO-1 in the last."""
    size = len(situation.workers) * situation.devices
    rate = situation.link.bytes_per_second
    reduced = all_reduce_wire_bytes(ENTRY_BYTES * situation.layout.numel, size)
    gathered = all_to_all_wire_bytes(ENTRY_BYTES * situation.layout.numel, size)
    reductions = situation.passes if stage == 2 else 1
    backward = situation.backward_share * situation.compute_seconds / situation.passes
    waiting = reductions * max(0.0, reduced / rate - backward) + gathered / rate
    seconds = situation.compute_seconds + waiting
    worth = speedup_of_gradients(situation.speed, situation.compute_seconds / seconds)
    return Forecast(DDPConfig(), seconds, waiting / seconds, reductions * reduced + gathered, 0, worth, name=ALONE)


def _without_overlap(forecast: Forecast, situation: ForecastInputs) -> Forecast:
    assert isinstance(forecast.strategy, InGroupsConfig)
    seconds = situation.compute_seconds + forecast.wire_bytes / situation.link.bytes_per_second
    return with_seconds(forecast.strategy, situation, seconds, forecast.wire_bytes, forecast.coding_seconds)


def memory_under_zero(
    stage: int, memory: MemoryEstimate, situation: ForecastInputs, config: StrategyConfig | None
) -> MemoryEstimate:
    """Returns the memory of each device. ``memory`` is that of one worker with a whole model, under torch alone."""
    whole = _in_16_bits(memory, situation)
    sharded = memory_under_a_full_shard(whole, situation._replace(entry_bytes=ENTRY_BYTES), config)
    if stage == 3:
        return sharded
    undivided = ("base", "weights", "reference", *["gradients"] * (stage == 1))
    parts = sharded.parts | {name: whole.parts[name] for name in undivided if name in whole.parts}
    sharded = sharded._replace(parts={name: part for name, part in parts.items() if name not in ("gathered", "copy", "sums")})
    if not isinstance(config, InGroupsConfig):
        return sharded
    sums = ENTRY_BYTES * divided(situation.layout.numel, situation.devices)
    return sharded.with_part(
        "sums", MemoryItem(sums, f"counted: the host's sums of the gradients; 1/{situation.devices} of them")
    )


def _in_16_bits(memory: MemoryEstimate, situation: ForecastInputs) -> MemoryEstimate:
    """DeepSpeed converts the model itself, so there are no copies of autocast."""
    entries = situation.layout.numel
    saved = (situation.entry_bytes - ENTRY_BYTES) * entries
    parts = dict(memory.parts)
    for name in parts.keys() & {"weights", "reference", "gradients"}:
        parts[name] = MemoryItem((parts[name].size or 0) - saved, f"{parts[name].origin}, in 16 bits")
    size, origin = parts["activations"]
    parts["activations"] = MemoryItem(size and size - memory.copies, origin)
    gathered = memory.gathered * ENTRY_BYTES // situation.entry_bytes
    converted = memory._replace(parts=parts, gathered=gathered, copies=0, sharded_copies=0)
    return converted.with_part("master", MemoryItem(8 * entries, "counted: float32 weights, and their gradients in the step"))
