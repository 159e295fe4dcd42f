"""Compares strategies on a given link with each other and with one machine alone, for ``disttrain plan``.

A strategy that sends less makes more steps in the same time, but learns a little less in each step. A ``Forecast`` accounts for
both effects. The ways of averaging gradients are timed and ranked by `strategies/auto/step_time.py`, as they are for ``auto``.
The advice follows from the forecasts: see :func:`forecast_to_take`.
"""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import NamedTuple

import torch

from disttrain.cli.planning.host import ONE_PROCESS, Host
from disttrain.cli.planning.messages import (
    bucket_bytes,
    group_size_of,
    num_communicators,
    senders_of,
    sends_by_parts,
    temporary_bytes,
    times_as_many_bytes,
)
from disttrain.cli.planning.prediction import Rehearsal, RunTimes, rehearse, stand_in
from disttrain.compression.exact.sizes import OF_FINE_TUNING
from disttrain.core.component import Config
from disttrain.core.parameters import Layout
from disttrain.optim import OptimizerConfig
from disttrain.optim.probing import SIDE
from disttrain.strategies import AutoConfig, CO2Config, RareGossipConfig
from disttrain.strategies.auto.compressing import Senders, compressing_seconds, messages_of, trial_seconds
from disttrain.strategies.auto.decision import (
    FRAGMENTS,
    SHORTEST_ROUND,
    LinkLoad,
    RoundSettings,
    Timing,
    shortest_rounds,
    way_to_begin,
)
from disttrain.strategies.auto.gradients import CONFIGS, DELAY_BYTES, SHARES, WITH_FULL_ERRORS, Gradients, allowed_ways
from disttrain.strategies.auto.measuring import SECOND, LinkSpeed
from disttrain.strategies.auto.speedup import NEARLY, Speedup, speedup_of_gradients, speedup_of_rounds
from disttrain.strategies.auto.step_time import StepModel, best_way
from disttrain.strategies.auto.timeline import BACKWARD_SHARE, Link
from disttrain.strategies.base import StrategyConfig
from disttrain.strategies.co2.long_rounds import LONG_ROUND
from disttrain.strategies.compressed import CompressedConfig, EControlConfig, EF21Config, QuantizedConfig
from disttrain.strategies.every_step import DDPCastConfig, DDPConfig, InGroupsConfig
from disttrain.strategies.local_updates.fragments import equal_fragments
from disttrain.strategies.local_updates.period_fitting import period_for
from disttrain.strategies.optimizer_kind import Steps
from disttrain.strategies.thin_link.config import ThinLinkConfig
from disttrain.strategies.thin_link.defaults import FEWEST_STEPS_TO_REFINE
from disttrain.strategies.thin_link.offload import state_bytes
from disttrain.worlds.hosts import Hosts
from disttrain.worlds.process_groups import COMMUNICATOR_BYTES

ALONE = "one machine alone"
BUILT_IN = {Steps.PROPORTIONAL: "sgd", Steps.NORMALISED: "adamw", Steps.ISOTROPIC: "muon"}
LAYERS: Mapping[str, StrategyConfig] = {
    "quantized": QuantizedConfig(),
    "ef21": EF21Config(),
    "econtrol": EControlConfig(),
    "co2": CO2Config(),
    "gossip": RareGossipConfig(),
}
"""The strategies that ``plan`` and ``compare`` show beside ``ddp`` and ``auto``, by the names of their rows."""
LONGEST_REHEARSAL = 256
"""The most steps of a round in a dry run. A longer round is modelled by this many steps, each of them longer."""


class Worker(NamedTuple):
    """A host, with all of its devices."""

    step_seconds: float
    """The time in which this worker would compute an equal share of the batch."""
    link: Link


def built_in_like(optimizer: OptimizerConfig, strategy: StrategyConfig) -> str:
    """Returns the name of the built-in optimizer by which a run is predicted: its own, or one of the same kind."""
    if given := getattr(strategy, "optimizer_kind", None):
        return BUILT_IN[Steps(given)]
    if optimizer.name in ("sgd", "adamw", "muon", "cosmos", "soap"):
        return optimizer.name
    try:
        with torch.random.fork_rng([]):
            built = optimizer.model_copy(update={"roles": {}}).build(torch.nn.Linear(SIDE, SIDE))
    except Exception:  # a user's optimizer may need the real model; a run then assumes the same if it finds no kind
        return BUILT_IN[Steps.NORMALISED]
    return BUILT_IN[Steps.of(built)]


class ForecastInputs(NamedTuple):
    """The inputs of a forecast: the trained parameters, each worker's speed and link, the optimizer, and the run's steps."""

    layout: Layout
    workers: tuple[Worker, ...]
    optimizer: str = "muon"
    """The name of a built-in optimizer: see :func:`built_in_like`."""
    steps: int | None = None
    is_here: bool = False
    """Whether the workers compute on CPUs like this machine's, so that compression takes as long as it does here."""
    entry_bytes: int = 4
    """The element size of the trained parameters."""
    is_sharded: bool = False
    compresses_gradients: bool = True
    devices: int = 1
    """The devices of each worker, which share its link."""
    has_gpus: bool = False
    passes: int = 1
    """The backward passes of a step. Gradients are sent only during the last."""
    spare_bytes: int | None = None
    """The memory that a device has left for a strategy; None if it is not known."""
    learning_rate: float = OF_FINE_TUNING
    gathered_dtype: torch.dtype = torch.float32
    """In a full shard, these two decide the size of the weights' changes."""

    @property
    def has_room_for_the_delay(self) -> bool:
        own = self.layout.numel // (self.devices if self.is_sharded else 1)
        needed = DELAY_BYTES * own + COMMUNICATOR_BYTES * self.communicators_of(CONFIGS[Gradients.LATE])
        return self.spare_bytes is None or needed <= self.spare_bytes

    def communicators_of(self, config: StrategyConfig | None) -> int:
        return num_communicators(config, len(self.workers), self.host)

    @property
    def host(self) -> Host:
        return Host(self.devices, self.is_sharded, self.has_gpus)

    @property
    def backward_share(self) -> float:
        """The share of a step that all of its backward passes take."""
        return self.model.senders.backward_share

    @property
    def model(self) -> StepModel:
        senders = Senders(len(self.workers), self.host.workers, self.host.processes_of_a_worker, self.has_gpus)
        return StepModel(self.layout, self.entry_bytes, senders, self.passes)

    @property
    def compute_seconds(self) -> float:
        """The time of a step, once each worker's share fits its speed."""
        return self.batch_seconds / self.speed

    @property
    def batch_seconds(self) -> float:
        """The time in which the fastest worker would compute the whole batch."""
        return len(self.workers) * min(each.step_seconds for each in self.workers)

    @property
    def has_adam(self) -> bool:
        return self.optimizer == "adamw"

    @property
    def kind_of_steps(self) -> Steps:
        if self.has_adam:
            return Steps.NORMALISED
        return Steps.ISOTROPIC if self.optimizer in ("muon", "cosmos", "soap") else Steps.PROPORTIONAL

    @property
    def speed(self) -> float:
        """The sum of the workers' speeds, divided by the fastest worker's speed."""
        least = min(each.step_seconds for each in self.workers)
        return sum(least / each.step_seconds for each in self.workers)

    @property
    def link(self) -> Link:
        """The slowest link. Every exchange waits for it."""
        return min(each.link for each in self.workers)._replace(most_bytes_per_second=self.host.most_bytes_per_second)

    @property
    def load(self) -> LinkLoad:
        """The load as ``auto`` counts it. In its rounds, each of a host's workers sends for itself."""
        size = self.host.workers
        load = LinkLoad.of(self.layout, self.entry_bytes, len(self.workers) * size)
        if size > 1:
            hosts = Hosts.of([worker // size for worker in range(load.num_workers)], rank=0)
            load = load._replace(crowding_percent=round(100 * hosts.crowding))
        return load

    @property
    def step_microseconds(self) -> int:
        return max(1, round(self.compute_seconds * SECOND))

    def _speed_under(self, load: LinkLoad) -> LinkSpeed:
        """Returns the link that one worker measures, while the others of its host send too."""
        speed = self.link.speed
        return speed._replace(bytes_per_second=speed.bytes_per_second * 100 // load.crowding_percent)

    @property
    def gradients(self) -> Gradients | None:
        """The way in which ``auto`` would average gradients; None if it would make rounds.

        On this CPU, it would measure what the forecasts have timed. Elsewhere, it begins with a GPU's modelled costs.
        """
        model = self._replace(has_gpus=not self.is_here, passes=1).model
        times = {}
        for way in allowed_ways(self.compresses_gradients, self.has_room_for_the_delay):
            measured = forecast(CONFIGS[way], self).coding_seconds if self.is_here else None
            times[way] = model.time(way, self.link, self.compute_seconds, measured)
        return way_to_begin(model, self.link, times)

    @property
    def strategy_of_auto(self) -> StrategyConfig:
        """The strategy that does what ``auto`` does."""
        if (rounds := self.decision()) is not None:
            return strategy_for(rounds, self.steps)
        return CONFIGS[self.gradients or Gradients.EXACT]

    def decision(self, may_average_gradients: bool = True) -> RoundSettings | None:
        """Returns what ``auto`` decides once each worker's share fits its speed, so that all steps take equally long."""
        if may_average_gradients and self.gradients is not None:
            return None
        load = self.load
        return load.rounds(self._speed_under(load), self.step_microseconds)

    def without(self, number: int) -> "ForecastInputs":
        """Returns the situation without worker ``number``. The other workers divide the same batch."""
        others, longer = self.workers[:number] + self.workers[number + 1 :], len(self.workers) / (len(self.workers) - 1)
        return self._replace(workers=tuple(each._replace(step_seconds=each.step_seconds * longer) for each in others))


class Forecast(NamedTuple):
    """The predicted step time, traffic, memory and speedup of one strategy: a row of the plan's table."""

    strategy: StrategyConfig | None
    """None for the fastest machine alone."""
    step_seconds: float
    waiting: float
    """The share of the time in which a worker waits for the others."""
    wire_bytes: float
    memory_bytes: int
    """The strategy's state, and the temporary memory of an exchange, on one device. In a sharded worker it is the sum over all
    devices, without their messages."""
    worth: Speedup | None
    """The speedup over one machine in reaching a loss; None if this strategy's convergence was never measured."""
    coding_seconds: float | None = None
    """The time that the strategy's own computing adds to a step; None if it is not counted."""
    name: str = ""
    """The row's name, if its strategy's settings do not describe it."""

    @property
    def speedup(self) -> float:
        return 0.0 if self.worth is None else self.worth.speedup

    @property
    def settings(self) -> dict[str, str]:
        """The settings that choose this strategy, as on the command line."""
        if self.strategy is None:
            return {}
        settings = {"name": self.strategy.name} | dict(_changed(self.strategy))
        if isinstance(self.strategy, QuantizedConfig):  # its compressor and its default feedback follow from the bits
            usual = "feedback" if self.strategy.feedback == QuantizedConfig(bits=self.strategy.bits).feedback else "compressor"
            first = {key: settings[key] for key in ("name", "bits") if key in settings}
            return first | {key: value for key, value in settings.items() if not key.startswith(("compressor", usual))}
        if not isinstance(config := self.strategy, ThinLinkConfig) or config.fragments == 1:
            return settings
        if config.feedback == ThinLinkConfig(fragments=config.fragments).feedback:  # fragments have other defaults
            settings = {key: value for key, value in settings.items() if not key.startswith("feedback")}
        return settings | {"delay": str(config.delay)}

    @property
    def title(self) -> str:
        """The strategy's name with its main settings, short enough for a table."""
        layer = next((name for name, config in LAYERS.items() if config == self.strategy), None)
        return layer or str(self).partition(" fragments=")[0].replace("compressor.name=", "")

    def __str__(self) -> str:
        words = (value if key == "name" else f"{key}={value}" for key, value in self.settings.items())
        return self.name or " ".join(words) or ALONE


def _changed(config: Config) -> Iterator[tuple[str, str]]:
    """The dotted keys and values of a config that are not its defaults."""
    for key, value in config:
        default = type(config).model_fields[key].default
        if type(value) is type(default) and isinstance(value, Config):
            own = (inner for inner in value if inner[1] != getattr(default, inner[0]))
            yield from ((f"{key}.{name}", str(setting)) for name, setting in own)
        elif value != default:
            yield key, str(value).lower() if isinstance(value, bool) else getattr(value, "name", str(value))


@lru_cache(maxsize=32)
def rehearsal_of(
    config: StrategyConfig,
    layout: Layout,
    num_workers: int,
    has_adam: bool = False,
    host: Host = ONE_PROCESS,
    steps: int | None = None,
    overlap: float = BACKWARD_SHARE,
) -> Rehearsal:
    """Dry-runs a strategy on a small stand-in for the model, and scales the result up. This needs little time and memory."""
    small = stand_in(layout)
    portions = messages_of(config, layout, senders_of(config, num_workers, host)).portions
    rehearsal = rehearse(config.build(), torch.zeros(1, small.d), small, num_workers, has_adam, host, steps, portions, overlap)
    return rehearsal.scaled(layout.numel / small.numel, times_as_many_bytes(config, layout, small, num_workers, host))


def _rehearsal_in(situation: ForecastInputs, config: StrategyConfig, steps: int | None = None) -> Rehearsal:
    hosts, overlap = len(situation.workers), situation.backward_share / situation.passes
    rehearsal = rehearsal_of(config, situation.layout, hosts, situation.has_adam, situation.host, steps, overlap)
    if isinstance(config, DDPConfig):  # a dry run has float32, and torch sends gradients as they are
        return rehearsal.scaled(1.0, situation.entry_bytes / 4)
    return rehearsal


def fitted(config: StrategyConfig, situation: ForecastInputs) -> StrategyConfig:
    """Returns ``co2`` with the fixed period to which the link would lead it, and any other strategy as it is."""
    if not (isinstance(config, CO2Config) and config.fits_link):
        return config
    whole = _with_fitting_period(config, situation, fragments=1)
    is_long = whole.period >= LONG_ROUND and config.long_rounds == "fragments"
    return _with_fitting_period(config, situation, fragments=FRAGMENTS) if is_long else whole


def _with_fitting_period(config: CO2Config, situation: ForecastInputs, fragments: int) -> CO2Config:
    brief = config.model_copy(update={"fits_link": False, "period": fragments})  # it has one exchange in each step
    exchange = round(_rehearsal_in(situation, brief).link_seconds(situation.link) * SECOND)
    period = fragments * period_for(exchange, situation.step_microseconds)
    return brief.model_copy(update={"period": max(config.period, period)})


def _rounds_of_hosts(situation: ForecastInputs) -> RoundSettings:
    """Returns the shortest rounds that hide their exchange if each host sends once, with the time inside the hosts."""
    brief = _by_hosts(RoundSettings(SHORTEST_ROUND, delay=1), situation)
    fragments = len(equal_fragments(situation.layout, FRAGMENTS, SHORTEST_ROUND))
    rehearsal = _rehearsal_in(situation._replace(optimizer="sgd"), brief)  # AdamW sends the same, and takes longer to rehearse
    exchange = round(rehearsal.link_seconds(situation.link) * SHORTEST_ROUND / fragments * SECOND)
    return shortest_rounds(Timing(situation.step_microseconds, exchange, situation.link.speed.latency, fragments=fragments))


def _by_hosts(rounds: RoundSettings | None, situation: ForecastInputs) -> StrategyConfig:
    """Returns ``thin_link`` as under ``auto``, but with the workers of a host as a group."""
    return strategy_for(rounds, situation.steps).model_copy(update={"group_size": situation.host.workers})


def shortened(config: StrategyConfig) -> tuple[StrategyConfig, float]:
    """Returns a strategy with the same exchanges in fewer steps, and how many steps of a very long round each stands for."""
    if not isinstance(config, ThinLinkConfig | CO2Config) or config.period <= LONGEST_REHEARSAL:
        return config, 1.0
    longer = config.period / LONGEST_REHEARSAL
    delay = {"delay": round(config.delay / longer)} if isinstance(config, ThinLinkConfig) else {}
    return config.model_copy(update={"period": LONGEST_REHEARSAL, **delay}), longer


def forecast(config: StrategyConfig, situation: ForecastInputs) -> Forecast:
    with_period = fitted(config, situation)
    rehearsed, longer = shortened(with_period)
    rehearsal = _rehearsal_in(situation, rehearsed)
    coding = _coding_seconds(with_period, situation, rehearsal.own_seconds / longer)
    compute = situation.compute_seconds + (coding or 0.0)
    way = next((way for way, each in CONFIGS.items() if each == config), None)
    if way is None:
        seconds = rehearsal.step_seconds(compute * longer, situation.link) / longer
    else:
        seconds = situation.model.time(way, situation.link, situation.compute_seconds, coding or 0.0).total
    computing, worth = situation.compute_seconds / seconds, None
    if (share := share_of_gradients(config)) is not None:
        worth = speedup_of_gradients(situation.speed, computing, share)
    elif isinstance(config, ThinLinkConfig) and _is_as_under_auto(config, situation.steps):
        worth = _worth_of_rounds(config, situation, computing, rehearsal.link_seconds(situation.link) / longer)
    memory = _memory_bytes(config, situation, rehearsal.state_bytes)
    return Forecast(config, seconds, max(0.0, 1 - compute / seconds), rehearsal.wire_bytes / longer, memory, worth, coding)


def _coding_seconds(config: StrategyConfig, situation: ForecastInputs, seconds_here: float) -> float | None:
    """Returns what a strategy's own computing adds to a step. It is modelled for GPUs, and timed for CPUs like this one."""
    senders = senders_of(config, len(situation.workers), situation.host)
    if situation.has_gpus:
        period = config.build().period
        return compressing_seconds(config, situation.layout, senders, period * situation.compute_seconds) / period
    if not situation.is_here:
        return None
    own = seconds_here / situation.devices if situation.is_sharded else seconds_here
    return own + trial_seconds(config, situation.layout, senders)  # a dry run has no optimizer


def _worth_of_rounds(config: ThinLinkConfig, situation: ForecastInputs, computing: float, link_seconds: float) -> Speedup:
    """Workers that are in no group train apart, also inside a host. One host alone would average their gradients."""
    apart = situation.host.workers / group_size_of(config, situation.host)
    link_steps = config.period * link_seconds / situation.compute_seconds
    worth = speedup_of_rounds(apart * situation.speed, computing, config.period, link_steps, situation.optimizer, situation.steps)
    return worth._replace(speedup=worth.speedup / apart)


def _memory_bytes(config: StrategyConfig, situation: ForecastInputs, lasting_bytes: int) -> int:
    """Compressed gradients have the temporaries of only one bucket or message at a time."""
    numel, host = situation.layout.numel, situation.host
    if isinstance(config, InGroupsConfig) and sends_by_parts(config, host):
        temporaries = 0 if host.is_sharded else temporary_bytes(numel, group_size_of(config, host), is_sharded=False)
    elif isinstance(config, CompressedConfig):
        temporaries = bucket_bytes(config, situation.layout)
    else:
        return lasting_bytes + round(config.build().temporary_copies * 4 * numel)
    return lasting_bytes + temporaries + config.delay * 2 * 4 * numel  # the vector in flight, and the common weights


def share_of_gradients(config: StrategyConfig) -> float | None:
    """Returns the share of DDP's gain that a strategy with gradients keeps; None if it was not measured."""
    if isinstance(config, DDPConfig) or (isinstance(config, DDPCastConfig) and not config.delay):
        return 1.0
    if isinstance(config, InGroupsConfig):
        config = config.model_copy(update={"group_size": None})
    measured = [*CONFIGS.items(), *WITH_FULL_ERRORS.items()]
    return next((SHARES[way] for way, each in measured if each == config), None)


def times_of_run(config: StrategyConfig, situation: ForecastInputs) -> RunTimes:
    """Dry-runs all of the situation's steps, and returns their times. Unlike a forecast, these include a run's start and end."""
    if isinstance(config, AutoConfig):
        config = _as_auto_is_told(config, situation).strategy_of_auto
    config = fitted(config, situation)
    rehearsal = _rehearsal_in(situation, config, situation.steps)
    coding = _coding_seconds(config, situation, rehearsal.own_seconds)
    return rehearsal.run_times(situation.compute_seconds + (coding or 0.0), situation.link)


def _as_auto_is_told(config: AutoConfig, situation: ForecastInputs) -> ForecastInputs:
    """Returns the situation with the link and the step time of ``auto``'s own settings, by which it decides."""
    link = situation.link if config.link is None else Link(config.link, config.latency, measured=False)
    workers = (Worker(config.step_time or situation.compute_seconds, link),) * len(situation.workers)
    is_timed = situation.is_here and (config.link is None or config.step_time is None)
    return situation._replace(workers=workers, is_here=is_timed, compresses_gradients=config.compresses_gradients)


def _is_as_under_auto(config: ThinLinkConfig, steps: int | None) -> bool:
    """Groups do not matter here."""
    return config.model_copy(update={"group_size": 1}) == strategy_for(RoundSettings(config.period, config.delay), steps)


def strategy_for(rounds: RoundSettings | None, steps: int | None = None) -> StrategyConfig:
    """Returns the strategy that does what ``auto`` does after this decision, in a run of so many steps."""
    if rounds is None:
        return DDPConfig()
    refines = not steps or steps >= FEWEST_STEPS_TO_REFINE
    return ThinLinkConfig(period=rounds.period, fragments=FRAGMENTS, delay=rounds.delay, refines_steps=refines)


def forecasts(situation: ForecastInputs) -> list[Forecast]:
    """Returns the usual forecasts: one machine alone, the ways to average gradients, and thin_link with fitting rounds."""
    alone = Forecast(None, situation.batch_seconds, 0.0, 0.0, 0, Speedup(1.0))
    if len(situation.workers) == 1:
        return [alone]
    return [alone, *_forecasts_of_gradients(situation).values(), _forecast_of_rounds(situation)]


def _forecasts_of_gradients(situation: ForecastInputs) -> dict[Gradients, Forecast]:
    """Returns them from the most exact way on. Sharded workers have no ``ddp``, which would shard one model over all hosts."""
    ways = [way for way in CONFIGS if way != Gradients.EXACT or not situation.is_sharded]
    return {way: forecast(CONFIGS[way], situation) for way in ways}


def _forecast_of_rounds(situation: ForecastInputs) -> Forecast:
    rounds = _rounds_of_hosts(situation) if situation.devices > 1 else situation.decision(may_average_gradients=False)
    return forecast(_by_hosts(rounds, situation), situation)


def forecasts_of_layers(situation: ForecastInputs) -> list[Forecast]:
    """Returns the forecasts of error feedback, CO2 and gossip at their defaults. The situation must have several workers.

    ``quantized`` is left out, because :func:`forecasts` has it among the ways to average gradients.
    """
    return [forecast(config, situation) for config in LAYERS.values() if config not in CONFIGS.values()]


def forecast_of_auto(situation: ForecastInputs) -> Forecast:
    """Returns the forecast of the strategy that ``auto`` chooses. The situation must have several workers."""
    return forecast(situation.strategy_of_auto, situation)


def with_state_of_rounds(of_auto: Forecast, situation: ForecastInputs) -> Forecast:
    """Adds the memory that ``auto`` keeps while it averages gradients, so that it can change to rounds."""
    if isinstance(of_auto.strategy, ThinLinkConfig):
        return of_auto
    of_rounds = state_bytes(has_momentum=True, keeps_old_errors=False, refines=situation.has_adam) * situation.layout.numel
    return of_auto._replace(memory_bytes=of_auto.memory_bytes + of_rounds, name="auto")


def forecast_to_take(situation: ForecastInputs) -> Forecast:
    """Returns the row to advise: the way of averaging gradients that learns fastest, because all ways keep the recipe.

    Rounds need a recipe of their own. They compete where no way beats one machine, and where ``auto`` would make them among
    workers of one device each.
    """
    is_one_worker = situation.host.is_one_worker
    allowed = allowed_ways(situation.compresses_gradients or not is_one_worker, situation.has_room_for_the_delay)
    rows = _forecasts_of_gradients(situation)
    best = rows[best_way({way: row.speedup for way, row in rows.items() if way in allowed})]
    if best.speedup < NEARLY or (is_one_worker and situation.gradients is None):
        return max(best, _forecast_of_rounds(situation), key=lambda each: each.speedup)
    return best


def rounds_that_gain(situation: ForecastInputs) -> RoundSettings | None:
    """Returns the advised rounds, if there are any and they beat one machine."""
    if len(situation.workers) == 1:
        return None
    taken = forecast_to_take(situation)
    if not isinstance(taken.strategy, ThinLinkConfig) or taken.speedup < NEARLY:
        return None
    return RoundSettings(taken.strategy.period, taken.strategy.delay)


def not_worth_adding(situation: ForecastInputs) -> dict[int, float]:
    """Returns the workers that barely speed up learning, or slow it down, each with the factor by which it changes the speed.

    Workers are left out one after another, the least useful first. The last one always stays.
    """
    numbers, found = list(range(len(situation.workers))), {}
    while len(set(situation.workers)) > 1:
        kinds = {worker: place for place, worker in enumerate(situation.workers)}
        rates = {place: _rate_of_learning(situation.without(place)) for place in kinds.values()}
        place = max(rates, key=rates.__getitem__)
        if (gain := _rate_of_learning(situation) / rates[place]) >= NEARLY:
            break
        found[numbers.pop(place)] = gain
        situation = situation.without(place)
    return found


def _rate_of_learning(situation: ForecastInputs) -> float:
    """Returns the batches in a second that one machine would need to learn as fast as these workers do together."""
    speedup = forecast_to_take(situation).speedup if len(situation.workers) > 1 else 1.0
    return speedup / situation.batch_seconds
