"""``disttrain plan``: prints what each strategy would cost over a link, and which one to take.

Nothing is trained or sent. The time of a step is measured in this process, unless it is given. All else is predicted.
"""

import json
from collections.abc import Callable, Sequence
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, TypeVar

import torch

from disttrain.cli.planning import advice as many_sites, full_shard, zero
from disttrain.cli.planning.advice import bucket_advice
from disttrain.cli.planning.choice import (
    ALONE,
    Forecast,
    ForecastInputs,
    Worker,
    built_in_like,
    forecast,
    forecast_of_auto,
    forecast_to_take,
    forecasts,
    forecasts_of_layers,
    not_worth_adding,
    with_state_of_rounds,
)
from disttrain.cli.planning.host import ONE_PROCESS
from disttrain.cli.planning.memory import MemoryEstimate, estimate_from_outline, estimate_from_trial, has_autocast, outline_of
from disttrain.cli.planning.messages import group_size_of
from disttrain.cli.planning.sharding import (
    OVER_ALL_HOSTS,
    PLAIN_FSDP,
    advice_on_sharding,
    forecasts_of_fsdp,
    memory_of_a_device,
    memory_to_shard,
    named_strategy,
)
from disttrain.cli.planning.trial import Trial
from disttrain.config import LoadedConfig, RunConfig, load_config
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.formatting import readable_bytes
from disttrain.core.import_path import preload
from disttrain.core.parameters import CACHE_LINE_BYTES, Layout, lay_out
from disttrain.core.quantities import parse_both_ways, parse_duration, parse_size, parse_speeds, rounded_time, split_links
from disttrain.core.random import seed_model
from disttrain.optim.matrices import MatrixOptimizerConfig
from disttrain.recording.display import Display
from disttrain.strategies import AutoConfig, DDPConfig, StrategyConfig
from disttrain.strategies.auto.announcements import SPEEDUP_ADVICE, budget_text, decision_text
from disttrain.strategies.auto.gradients import CONFIGS, SAME_RECIPE, Gradients
from disttrain.strategies.auto.measuring import SECOND
from disttrain.strategies.auto.speedup import NEARLY, RateFactors
from disttrain.strategies.auto.timeline import Link
from disttrain.strategies.every_step import GradientConfig
from disttrain.strategies.roles import ForwardOnly
from disttrain.strategies.thin_link.config import ThinLinkConfig
from disttrain.strategies.thin_link.defaults import has_adapters
from disttrain.tasks.models.four_bits import num_parameters
from disttrain.training.worker.resolving import check_files
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import own_gpu, start_cpu
from disttrain.worlds.world import CPU

COLUMNS = ("strategy", "step time", "waiting", "sent/step", "memory", "speed-up")
LEARNS = "an estimate of how many times sooner than one machine the run reaches a loss"
ASSUMED_LINK = 100_000_000
GPU = torch.device("cuda")
T = TypeVar("T")
Ordered = TypeVar("Ordered", float, Link)


class PlannedModel(NamedTuple):
    """The model that a plan is for: its trained parameters, its step time, and the output lines that describe it."""

    layout: Layout
    entry_bytes: int
    step_seconds: float
    lines: dict[str, str]
    memory: MemoryEstimate
    """The memory of a worker, without the strategy's."""
    is_here: bool = False
    has_gpus: bool = False

    @property
    def frozen_bytes(self) -> int:
        base = self.memory.parts.get("base")
        return 0 if base is None else base.size or 0


def load_config_or_model(path: str, overrides: Sequence[str], step_time: str | None) -> LoadedConfig:
    """Loads a config, or makes one for a model on Hugging Face or in a folder."""
    is_model = (Path(path) / "config.json").is_file() or not (Path(path).exists() or path.endswith((".yaml", ".yml")))
    if not is_model:
        return load_config(path, overrides)
    if step_time is None:
        raise UserError(f"{path} is no config file. To plan for a model of that name, say how long its steps take: --step-time")
    with TemporaryDirectory() as folder:
        file = Path(folder) / "model.yaml"
        file.write_text(json.dumps({"model": {"name": "huggingface", "path": path}, "optimizer": {"name": "adamw"}}))
        return load_config(file, overrides)


def plan(
    loaded: LoadedConfig,
    num_workers: int,
    bandwidth: str | None,
    latency: str | None,
    step_time: str | None = None,
    speeds: str | None = None,
    memory: str | None = None,
    devices: int | None = None,
    zero_stage: int | None = None,
) -> None:
    """With a ``zero_stage``, the config must have ``training.sharding=full``."""
    display, strategy = Display(0, speaks=True), loaded.config.strategy
    loaded.print_notices()
    if loaded.config.shards_in_groups and num_workers > 1:
        raise UserError("strategy.inner=fsdp also exchanges parameters inside the model, which no plan sees: set it to ddp")
    is_grouped = devices is None and not loaded.config.is_sharded
    num_workers, devices = workers_and_devices(loaded.config, num_workers, devices)
    if zero_stage is not None and num_workers == 1:
        raise UserError("on one host, DeepSpeed keeps its own collectives: give --workers HOSTS and --devices, as in --devices 8")
    members = devices if is_grouped else 1
    links, origin = link_of(strategy, bandwidth, latency, _listed(bandwidth, num_workers, members))
    relative = [1.0] * num_workers
    if speeds is not None:
        relative = option("--speeds", speeds, partial(parse_speeds, num_workers=_listed(speeds, num_workers, members)))
    links, relative = _least_of_groups(links, num_workers), _least_of_groups(relative, num_workers)
    seconds = step_seconds_of(strategy, step_time)
    capacity = None if memory is None else option("--memory", memory, _capacity)
    config = loaded.config.pinned()
    subject = _planned_model(config, num_workers, devices, seconds, capacity)
    workers = (Worker(subject.step_seconds * max(relative) / speed, link) for speed, link in zip(relative, links, strict=True))
    situation = situation_of(config, subject, tuple(workers), devices)
    if capacity is not None:
        spare = capacity - (subject.memory.sharded(devices) if config.is_sharded else subject.memory).with_reserve
        situation = situation._replace(spare_bytes=spare if spare >= 0 else None)  # otherwise no strategy fits
    display.announce(subject.lines | {
        "run": f"{num_workers} worker{'s' * (num_workers > 1)}, {config.training.steps:,} steps, {config.optimizer.name}",
        "sharded": _sharded_line(devices, seconds is None) if config.is_sharded else "",
        "hosts": _hosts_line(devices) if situation.host.workers > 1 else "",
        "speeds": f"together {situation.speed:.2f} times the fastest one's, with shares that fit them" if speeds else "",
        "link": _link_line(situation.link, origin),
        "budget": budget_text(situation.link.bits_per_second, situation.compute_seconds, subject.layout.numel),
    })  # fmt: skip
    if config.training.sharding == "full" and num_workers > 1:
        _plan_a_full_shard(display, loaded, situation, subject, capacity, zero_stage)
        return
    among, own = compared(config, situation, subject.frozen_bytes)
    rows = [
        row(each, subject.memory.with_communicators(situation.communicators_of(each.strategy)).total, each in own)
        for each in among + own
    ]
    if config.is_sharded:
        totals = (memory_of_a_device(subject.memory, loaded, situation, each).total for each in among + own)
        rows = [(*cells[:-2], readable_bytes(total), cells[-1]) for cells, total in zip(rows, totals, strict=True)]
    display.table(COLUMNS, rows)
    _advise(display, strategy, situation, among)
    _show_memory(display, loaded, situation, subject.memory, _forecast_to_run(loaded, situation, among + own), capacity)


def _plan_a_full_shard(
    display: Display,
    loaded: LoadedConfig,
    situation: ForecastInputs,
    subject: PlannedModel,
    capacity: int | None,
    zero_stage: int | None,
) -> None:
    if zero_stage is None:
        rows = full_shard.forecasts_of_a_full_shard(loaded.config.strategy, situation, subject.frozen_bytes)
        needs = [full_shard.memory_under_a_full_shard(subject.memory, situation, each.strategy) for each in rows]
        library = {"fsdp": full_shard.ALL_ROWS}
    else:
        situation = situation._replace(gathered_dtype=torch.bfloat16)
        rows = zero.forecasts_of_zero(zero_stage, loaded.config.strategy, situation, subject.frozen_bytes)
        needs = [zero.memory_under_zero(zero_stage, subject.memory, situation, each.strategy) for each in rows]
        library = {"zero": zero.ALL_ROWS.format(stage=zero_stage)}
    display.table(COLUMNS, [row(each, memory.total, in_full=True) for each, memory in zip(rows, needs, strict=True)])
    fitting = [each for each, memory in zip(rows, needs, strict=True) if capacity is None or memory.with_reserve <= capacity]
    best = full_shard.best_of(fitting or rows)
    display.announce({"compress": _coding_line(situation), "weights": full_shard.line_on_weights(situation)})
    display.announce({**library, "speed-up": LEARNS, "use": _settings(best)})
    named = named_strategy(loaded)
    taken = next((each for each in rows if named is not None and each.strategy == named), best)
    num_hosts = len(situation.workers)
    needs[rows.index(taken)].show(display, capacity, num_hosts, num_hosts * situation.devices)


def _settings(forecast: Forecast) -> str:
    return " ".join(f"strategy.{key}={value}" for key, value in forecast.settings.items())


def situation_of(config: RunConfig, subject: PlannedModel, workers: tuple[Worker, ...], devices: int) -> ForecastInputs:
    is_in_16_bits = subject.entry_bytes == 2 or has_autocast(config, GPU if subject.has_gpus else CPU)
    return ForecastInputs(
        subject.layout,
        workers,
        built_in_like(config.optimizer, config.strategy),
        config.training.steps,
        subject.is_here,
        subject.entry_bytes,
        config.is_sharded,
        getattr(config.strategy, "compresses_gradients", True),
        devices,
        subject.has_gpus,
        config.training.gradient_accumulation,
        learning_rate=config.optimizer.lr,
        gathered_dtype=torch.bfloat16 if is_in_16_bits else torch.float32,
    )


def _planned_model(
    config: RunConfig, num_workers: int, devices: int, seconds: float | None, capacity: int | None
) -> PlannedModel:
    """Times a step, unless its ``seconds`` are given. The devices of a sharded worker divide its samples later."""
    elsewhere = CPU if config.launch.device == "cpu" else GPU
    replicas = num_workers * config.workers_of(devices)
    if seconds is not None:
        return outlined(config, replicas, seconds, elsewhere)
    subject = measured(config, replicas, None if capacity is None else elsewhere)
    return subject._replace(step_seconds=subject.step_seconds / devices) if config.is_sharded else subject


def _show_memory(
    display: Display,
    loaded: LoadedConfig,
    situation: ForecastInputs,
    memory: MemoryEstimate,
    taken: Forecast,
    capacity: int | None,
) -> None:
    """Shows what a device needs under the strategy ``taken``, and how to shard if that exceeds its ``capacity``."""
    num_workers = len(situation.workers)
    if situation.is_sharded:
        needs = memory_of_a_device(memory, loaded, situation, taken)
        needs.show(display, capacity, num_workers, situation.devices * (num_workers if taken.name == OVER_ALL_HOSTS else 1))
    else:
        is_as_configured = taken.strategy == loaded.config.strategy and num_workers > 1
        needs = memory.with_strategy(taken.title + ", as in the config" * is_as_configured, taken.memory_bytes)
        needs = needs.with_communicators(situation.communicators_of(taken.strategy))
        needs.show(display, capacity, num_workers * situation.devices, kind="device" if situation.devices > 1 else "worker")
    if capacity is not None and needs.with_reserve > capacity:
        if not situation.is_sharded:
            memory = memory.with_samples_of(situation.devices)
        display.announce({"shard": advice_on_sharding(memory_to_shard(memory, loaded, situation, taken), capacity)})
        if situation.is_sharded and num_workers > 1:
            display.announce({"or": full_shard.advice_on_a_full_shard(memory, situation, capacity)})


def _advise(display: Display, strategy: StrategyConfig, situation: ForecastInputs, among: Sequence[Forecast]) -> None:
    measure = "; `disttrain compare` measures it for your model" * (len(situation.workers) > 1)
    if len(situation.workers) > 1:
        display.announce({"compress": _coding_line(situation), "fsdp": PLAIN_FSDP if situation.is_sharded else ""})
    display.announce({"speed-up": LEARNS + measure} | advice(situation))
    display.announce({"or": better_row(situation, among), "rate": learning_rate(situation)})
    display.announce({"more": many_sites.one_more(situation), "hub": many_sites.coordinator(situation)})
    display.announce({"bucket": bucket_advice(strategy, situation)})
    for number, gain in not_worth_adding(situation).items():
        effect = f"makes the others learn only {gain - 1:.0%} faster" if gain >= 1 else f"slows the others down by {1 - gain:.0%}"
        display.announce({"leave out": f"worker {number} is not worth adding: it {effect}"})


def _sharded_line(devices: int, is_measured: bool) -> str:
    faster = f", and are assumed to take 1/{devices} of the measured time" * is_measured
    return (
        f"{devices} devices are one worker on the link{faster}. For several such hosts, give --workers HOSTS --devices {devices}"
    )


def _hosts_line(devices: int) -> str:
    return f"each worker here is a host, whose {devices} devices have a whole model each, and share its link"


def _link_line(link: Link, origin: str) -> str:
    is_limited = link.bytes_per_second == link.most_bytes_per_second
    return f"{link}, {origin}" + f"; nccl over TCP is taken to reach {readable_bytes(link.bytes_per_second)}/s" * is_limited


def _coding_line(situation: ForecastInputs) -> str:
    coded = forecast(CONFIGS[Gradients.TWO_BITS], situation)
    if coded.coding_seconds is None:
        return "its time is not counted: leave out --step-time to measure it on this CPU"
    how = "modelled for H100s with NVLink" if situation.has_gpus else "timed on this CPU"
    return f"its time is in each row's step, {how}: {rounded_time(coded.coding_seconds * SECOND)} for {coded.title}"


def _forecast_to_run(loaded: LoadedConfig, situation: ForecastInputs, rows: list[Forecast]) -> Forecast:
    """Returns the forecast of the strategy that the config names, or else of the advised one."""
    if len(situation.workers) == 1:
        return rows[0]
    if isinstance(loaded.config.strategy, AutoConfig):
        return with_state_of_rounds(forecast_of_auto(situation), situation)
    own = (each for each in rows if each.strategy is not None and each.strategy == named_strategy(loaded))
    return next(own, None) or forecast_to_take(situation)


def advice(situation: ForecastInputs) -> dict[str, str]:
    """Returns the lines that recommend a strategy, or one machine alone if that strategy does not beat it."""
    if len(situation.workers) == 1:
        return {"use": ALONE}
    taken = forecast_to_take(situation)
    assert taken.worth is not None
    settings = _settings(taken)
    of_auto = decision_text(situation.decision(), situation.load.fragments, way=situation.gradients or Gradients.EXACT)
    is_the_links_fault = not taken.worth.beats_one_machine and taken.speedup < 0.9 * situation.speed
    is_autos = isinstance(taken.strategy, ThinLinkConfig) and taken.strategy == situation.strategy_of_auto
    has_rounds = taken.worth.beats_one_machine and is_autos  # these depend on the link, which auto measures
    return {
        "use": "strategy.name=auto" if has_rounds else settings if taken.worth.beats_one_machine else ALONE,
        "because": taken.worth.verdict(len(situation.workers)) + f"; {SPEEDUP_ADVICE}" * is_the_links_fault,
        "auto": f"would use {of_auto}",
        "by hand": settings * has_rounds,
    }


def learning_rate(situation: ForecastInputs) -> str:
    """Returns the advice on the learning rate. It is empty unless the advised strategy beats one machine."""
    if len(situation.workers) == 1 or (taken := forecast_to_take(situation)).speedup < NEARLY:
        return ""
    if isinstance(taken.strategy, GradientConfig):
        return SAME_RECIPE
    factors = RateFactors.of(situation.speed, situation.kind_of_steps, has_adapters(situation.layout))
    return "" if factors is None else factors.advice(len(situation.workers))


def better_row(situation: ForecastInputs, rows: Sequence[Forecast]) -> str:
    """Names a strategy that is estimated to learn clearly faster than the advised one; empty if there is none."""
    best = max(rows, key=lambda each: each.speedup)
    if best.strategy is None or best.speedup < NEARLY * max(1.0, forecast_to_take(situation).speedup):
        return ""
    recipe = "" if isinstance(best.strategy, GradientConfig) else ", but needs a recipe of its own"
    return f"{best}, which may learn faster in this run{recipe}"


# --- options -----------------------------------------------------------------------------------------------------------------


def option(name: str, text: str, parse: Callable[[str], T]) -> T:
    """Parses the value of a command-line option. A ValueError becomes a UserError that names the option."""
    try:
        return parse(text)
    except ValueError as error:
        raise UserError(f"{name}: {error} (got {text!r})") from None


def workers_and_devices(config: RunConfig, workers: int, devices: int | None) -> tuple[int, int]:
    """Returns the number of workers on the link, and of devices in each.

    As for ``train``, ``--workers`` without ``--devices`` counts processes. Those that shard a model, or that form a group by
    ``strategy.group_size``, are taken to be a host.
    """
    if devices is not None:
        if devices < 1:
            raise UserError(f"--devices: must be at least 1 (got {devices})")
        return workers, devices
    if config.is_sharded:
        return 1, workers
    with users_mistakes("strategy: "):
        config.strategy.check_world(workers)
    size = group_size_of(config.strategy, ONE_PROCESS)
    return workers // size, size


def _listed(text: str | None, num_hosts: int, members: int) -> int:
    """Returns for how many an option has values: for the hosts, or for all ``members`` that ``--workers`` has counted."""
    return num_hosts if (text or "").count(",") < num_hosts else num_hosts * members


def _least_of_groups(values: Sequence[Ordered], num_groups: int) -> list[Ordered]:
    """A group waits for its slowest member."""
    size = len(values) // num_groups
    return [min(values[first : first + size]) for first in range(0, len(values), size)]


def link_of(strategy: StrategyConfig, bandwidth: str | None, latency: str | None, num_workers: int) -> tuple[list[Link], str]:
    """Returns each worker's link, and a note on where the bandwidths come from.

    A link counts with its slower direction, because a worker sends as much as it receives.
    """
    own = strategy if isinstance(strategy, AutoConfig) else AutoConfig()
    rates = [own.link or ASSUMED_LINK] * num_workers
    origin = "as given" if bandwidth or own.link else "assumed: set --link"
    if bandwidth is not None:
        given = option("--link", bandwidth, lambda text: list(map(parse_both_ways, split_links(text, num_workers))))
        rates = [min(each) for each in given]
        origin = "the slowest of those given" if len({rate for each in given for rate in each}) > 1 else origin
    seconds = own.latency if latency is None else option("--latency", latency, parse_duration)
    return [Link(rate, seconds, measured=False) for rate in rates], origin


def step_seconds_of(strategy: StrategyConfig, step_time: str | None) -> float | None:
    """Returns the time of a step that the option gives, or else the strategy's settings; None if it has to be measured."""
    return getattr(strategy, "step_time", None) if step_time is None else option("--step-time", step_time, positive_seconds)


def positive_seconds(text: str) -> float:
    if not (seconds := parse_duration(text)):
        raise ValueError("must be more than 0")
    return seconds


def _capacity(text: str) -> int:
    if not (size := parse_size(text)):
        raise ValueError("must be more than 0")
    return size


# --- the model ---------------------------------------------------------------------------------------------------------------


def measured(config: RunConfig, num_workers: int, planned_for: torch.device | None = None) -> PlannedModel:
    """Builds the model, and times a step on this machine.

    The memory is estimated for ``planned_for``, or else for this device.
    """
    config.check_world(num_workers)
    check_files(config)
    threads = start_cpu(config.launch.threads, local_world_size=1)
    device = (None if config.launch.device == "cpu" else own_gpu(RankInfo())) or CPU
    if not isinstance(config.optimizer, MatrixOptimizerConfig):
        preload("torch._dynamo")  # which every optimizer of torch imports
    seed_model(config.training.seed)
    trial = Trial(config, num_workers, device)
    layout, seconds = trial.attached.strategy.layout, trial.median_seconds()
    lines = {
        "model": f"{config.model.description}, {layout.numel:,} trained parameters",
        **config.model.choices_made(trial.attached.module),
        "compute": f"{seconds * 1e3:,.1f} ms a step, measured here on {device.type}; threads: {threads}",
    }
    memory = estimate_from_trial(trial, planned_for or device)
    return PlannedModel(layout, trial.attached.strategy.x.element_size(), seconds, lines, memory, device == CPU, device != CPU)


def outlined(config: RunConfig, num_workers: int, step_seconds: float, device: torch.device = GPU) -> PlannedModel:
    """Counts the model's parameters on the meta device, without creating or downloading weights."""
    with users_mistakes("strategy: "):
        config.strategy.check_world(num_workers)
    task = cache(lambda: config.build_corpus().task)
    module = outline_of(config, task, device)
    trained = [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad]
    numel = sum(parameter.numel() for _, parameter in trained)
    if not numel:
        raise UserError("the model has no parameter that is trained")
    entry_bytes = max(parameter.element_size() for _, parameter in trained)
    total = num_parameters(module)
    share = f", of which {numel:,} are trained" if numel < total else ""
    lines = {
        "model": f"{getattr(config.model, 'path', None) or config.model.name}, {total:,} parameters{share}",
        "compute": f"{step_seconds * 1e3:,.1f} ms a step, as given",
    }
    with users_mistakes():
        memory = estimate_from_outline(config, module, task, num_workers, device)
    layout = lay_out(trained, CACHE_LINE_BYTES // entry_bytes)
    return PlannedModel(layout, entry_bytes, step_seconds, lines, memory, has_gpus=device != CPU)


# --- the table ---------------------------------------------------------------------------------------------------------------


def compared(config: RunConfig, situation: ForecastInputs, frozen_bytes: int = 0) -> tuple[list[Forecast], list[Forecast]]:
    """Returns two lists of forecasts: the usual strategies, and the config's own strategy if it is not among them."""
    among, own = forecasts(situation), config.strategy
    if len(situation.workers) > 1:
        among += forecasts_of_layers(situation)
        among[1:1] = forecasts_of_fsdp(situation, frozen_bytes) if situation.is_sharded else []
    if isinstance(own, AutoConfig) or len(situation.workers) == 1 or own in [each.strategy for each in among]:
        return among, []
    if situation.is_sharded and isinstance(own, DDPConfig):  # it has the row of plain FSDP
        return among, []
    if isinstance(own.build(), ForwardOnly):
        return among, []  # its steps are not those that were timed
    with users_mistakes():
        return among, [forecast(own, situation)]


def row(forecast: Forecast, worker_bytes: int | None, in_full: bool) -> tuple[str, ...]:
    """Returns a row of the table. Without ``worker_bytes``, the memory column shows only what the strategy adds."""
    worth = forecast.worth
    return (
        str(forecast) if in_full else forecast.title,
        rounded_time(forecast.step_seconds * SECOND),
        f"{forecast.waiting:.0%}",
        readable_bytes(forecast.wire_bytes),
        "+" * (worker_bytes is None) + readable_bytes((worker_bytes or 0) + forecast.memory_bytes),
        "not measured" if worth is None else f"{worth.speedup:.2f}" + " (a guess)" * (not worth.is_measured),
    )
