"""The plan for ``training.sharding=full``: one model on the devices of all hosts, and a copy of its weights on each host.

The bytes are those of the messages that a run would plan. Weights travel during a step's first forward pass, and gradients
during its last backward pass. The bits of the weights' changes are those that were measured for the learning rate. Latency is
left out.
"""

from itertools import accumulate
from math import prod

from disttrain.cli.planning.choice import Forecast, ForecastInputs, forecast, share_of_gradients
from disttrain.cli.planning.memory import MemoryEstimate, MemoryItem
from disttrain.cli.planning.messages import CODING_BYTES
from disttrain.cli.planning.sharding import forecast_over_all_hosts
from disttrain.compression import Compressor
from disttrain.compression.exact.sizes import bits_at
from disttrain.compression.feedback.compact_error import COMPACT_KINDS, error_bytes
from disttrain.compression.messages.shards import MOST_ENTRIES, ShardRange, plan_messages
from disttrain.core.formatting import readable_bytes
from disttrain.routes.shard_exchange.exchange import compression_of_gradients
from disttrain.strategies import DDPConfig, StrategyConfig
from disttrain.strategies.auto.gpu_costs import FUSED_SECONDS
from disttrain.strategies.auto.speedup import speedup_of_gradients
from disttrain.strategies.compressed import QuantizedConfig
from disttrain.strategies.every_step import DDPCastConfig, InGroupsConfig
from disttrain.training.builtin_loop.footprint import divided
from disttrain.worlds.process_groups import MOST_COMMUNICATORS

USUAL = (DDPCastConfig(), QuantizedConfig(), QuantizedConfig(weight_bits="no_copy"))
ALL_ROWS = "in all rows, one model is sharded over all hosts. Under ddp, its weights cross the link twice in each pass"


def forecasts_of_a_full_shard(own: StrategyConfig, situation: ForecastInputs, frozen_bytes: int) -> list[Forecast]:
    """Returns the forecast of FSDP alone, of the usual strategies, and of the config's ``own`` if that is another."""
    configs = [*USUAL, own] if isinstance(own, InGroupsConfig) and own not in USUAL else USUAL
    alone = forecast_over_all_hosts(situation, frozen_bytes)._replace(strategy=own if isinstance(own, DDPConfig) else DDPConfig())
    return [alone, *(_forecast(each, situation, frozen_bytes) for each in configs)]


def _forecast(config: InGroupsConfig, situation: ForecastInputs, frozen_bytes: int) -> Forecast:
    """Without a copy, each pass sends all weights twice, and its gradients."""
    num_hosts = len(situation.workers)
    for_others = (num_hosts - 1) * situation.devices  # the rows that a host sends
    has_a_copy = config.weight_bits != "no_copy"
    entries = situation.layout.numel
    whole_bytes = situation.gathered_dtype.itemsize * entries + frozen_bytes
    weights = (bits_of_a_change(situation) * entries / 8 if has_a_copy else whole_bytes) * (num_hosts - 1) / num_hosts
    gradients = for_others * _row_bytes(compression_of_gradients(config).compressor, situation)
    coding = forecast(config.model_copy(update={"group_size": None}), situation).coding_seconds
    if has_a_copy and situation.has_gpus and coding is not None:
        coding += _seconds_for_weights(situation)
    a_pass = situation.compute_seconds / situation.passes
    if has_a_copy:
        sent = weights + gradients
        seconds = _seconds_of_a_pass(situation, weights, gradients) + (situation.passes - 1) * a_pass
    else:
        sent = situation.passes * (2 * weights + gradients)
        seconds = situation.passes * _seconds_of_a_pass(situation, weights, weights + gradients)
    return with_seconds(config, situation, seconds, sent, coding)


def _seconds_for_weights(situation: ForecastInputs) -> float:
    """A process looks at its shards in forward and in backward, encodes their change, and decodes those of the other hosts."""
    num_hosts = len(situation.workers)
    calls = {"measure": 2 * situation.passes, "encode": 1, "decode": num_hosts - 1}
    itemsize = situation.gathered_dtype.itemsize
    for_an_entry = sum(count * FUSED_SECONDS[f"{kernel} weights", itemsize] for kernel, count in calls.items())
    return for_an_entry * situation.layout.numel / (num_hosts * situation.devices)


def bits_of_a_change(situation: ForecastInputs) -> float:
    return bits_at(situation.learning_rate, situation.gathered_dtype)


def line_on_weights(situation: ForecastInputs) -> str:
    """Says which size the rows assume for the weights' changes."""
    dtype = str(situation.gathered_dtype).removeprefix("torch.")
    return (f"a step's change is taken to need {bits_of_a_change(situation):.2g} bits for each weight, as measured in {dtype} "
            f"for AdamW at a rate of {situation.learning_rate:g}, with a large model's weights")  # fmt: skip


def with_seconds(
    config: InGroupsConfig, situation: ForecastInputs, seconds: float, sent: float, coding: float | None
) -> Forecast:
    """Completes the forecast of a step that takes ``seconds`` without ``coding``."""
    seconds += coding or 0.0
    share = share_of_gradients(config.model_copy(update={"weight_bits": "exact"}))
    worth = None if share is None else speedup_of_gradients(situation.speed, situation.compute_seconds / seconds, share)
    waiting = max(0.0, 1 - (situation.compute_seconds + (coding or 0.0)) / seconds)
    return Forecast(config, seconds, waiting, sent, 0, worth, coding)


def _seconds_of_a_pass(situation: ForecastInputs, in_forward: float, in_backward: float) -> float:
    """No computing hides the first and the last message of a pass, which have at least the largest parameter."""
    layout = situation.layout
    exposed = max(param.numel for param in layout.params) / layout.numel
    a_pass = situation.compute_seconds / situation.passes
    backward = situation.backward_share * a_pass
    seconds = 0.0
    for computing, num_bytes in ((a_pass - backward, in_forward), (backward, in_backward)):
        sending = num_bytes / situation.link.bytes_per_second
        seconds += exposed * sending + max(computing, (1 - exposed) * sending)
    return seconds


def _row_bytes(compressor: Compressor, situation: ForecastInputs) -> int:
    """Returns the bytes of one process's shards, if all parameters are planned as one block."""
    num_hosts = len(situation.workers)
    shapes = [param.shape or (1,) for param in situation.layout.params]
    sizes = [divided(shape[0], num_hosts * situation.devices) * prod(shape[1:]) for shape in shapes]
    offsets = accumulate(sizes, initial=0)
    row = tuple(ShardRange(offset, size, shape, head=0) for size, shape, offset in zip(sizes, shapes, offsets, strict=False))
    bundles = [bundle for message in plan_messages((row,) * num_hosts, compressor) for bundle in message]
    return sum(compressor.bytes_for(bundle.shape) for bundle in bundles)


def memory_under_a_full_shard(memory: MemoryEstimate, situation: ForecastInputs, config: StrategyConfig | None) -> MemoryEstimate:
    """Returns the memory of each device. ``memory`` is that of one worker with a whole model."""
    num_hosts = len(situation.workers)
    sharded = memory.sharded(situation.devices, num_hosts)
    if not isinstance(config, InGroupsConfig):
        return sharded
    own = divided(situation.layout.numel, num_hosts * situation.devices)
    if config.weight_bits != "no_copy":
        weights = sum(memory.parts[name].size or 0 for name in ("base", "weights", "reference") if name in memory.parts)
        weights -= max(0, situation.entry_bytes - situation.gathered_dtype.itemsize) * situation.layout.numel
        origin = f"counted: the host's copy of the weights; 1/{situation.devices} of it"
        sharded = sharded.with_part("copy", MemoryItem(divided(weights, situation.devices), origin))
        if situation.passes > 1:
            sums = MemoryItem(4 * (num_hosts - 1) * own, "counted: the other hosts' gradients, which wait for the last pass")
            sharded = sharded.with_part("sums", sums)
    feedback = compression_of_gradients(config).feedback
    kinds = [*feedback.local * (num_hosts - 1), *feedback.shared]
    states = sum(error_bytes((own,)) if kind in COMPACT_KINDS else 4 * own for kind in kinds)
    temporaries = CODING_BYTES * min(num_hosts * own, MOST_ENTRIES)
    sharded = sharded.with_strategy(config.name, states + temporaries)
    return sharded.with_communicators(MOST_COMMUNICATORS * situation.has_gpus)


def best_of(rows: list[Forecast]) -> Forecast:
    return max(rows, key=lambda each: each.speedup)


def advice_on_a_full_shard(memory: MemoryEstimate, situation: ForecastInputs, capacity: int) -> str:
    """Returns the line for several hosts, none of which can hold the model's state."""
    with_a_copy, without = (memory_under_a_full_shard(memory, situation, config) for config in USUAL[1:])
    devices = len(situation.workers) * situation.devices
    how = f"training.sharding=full divides it among all {devices} devices: with strategy.name=quantized"
    if with_a_copy.with_reserve <= capacity:
        return f"{how}, each needs {readable_bytes(with_a_copy.total)}"
    if without.with_reserve <= capacity:
        return f"{how} strategy.weight_bits=no_copy, each needs {readable_bytes(without.total)}"
    return f"{how}, each would still need {readable_bytes(without.total)}, even without a copy of the weights"
