"""The rows of a comparison: reads a text such as ``co2 cosmos period=24``, and applies it to the user's config."""

import json
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import reduce
from typing import Any

from disttrain.cli.comparing.rates import in_place_of
from disttrain.cli.planning.choice import LAYERS
from disttrain.config import ConfigError, RunConfig, amended
from disttrain.core.errors import UserError, did_you_mean
from disttrain.federated import federated_algorithms
from disttrain.optim import optimizers
from disttrain.strategies import AutoConfig, DPSGDConfig, StrategyConfig, strategies
from disttrain.strategies.every_step import GradientConfig
from disttrain.strategies.gossip.communication import WindowConfig
from disttrain.training.federated.simulated.run import UNUSED

ALONE, DDP, OWN = "alone", "ddp", "own"
PRESETS: Mapping[str, StrategyConfig] = {**LAYERS, "average_once": DPSGDConfig(communication=WindowConfig(stop=1))}
"""The rows that are a strategy with settings. The last one is gossip whose window closes before the first step, so that only its
merge at the end is left."""
USUAL_ROWS = (*LAYERS, "cosmos", "fedamd", "auto", "average_once", OWN)
MOST_ROWS = 100
LOCAL_STEPS = 8
"""The steps in a round of a federated row."""
ANCHORS = 0.125
"""The share of FedAMD's clients that anchor. At its default, the row would take four times as long as the others."""
NOT_SIMULATED: Mapping[str, Any] = {
    "training.sharding": "none",
    "training.compile": False,
    "training.own_data": False,
    "optimizer.sharding": None,
    "strategy.inner": "ddp",
    "launch.emulated_step_time": None,
    "launch.emulated_sample_time": None,
    "launch.emulated_speeds": (),
}
"""The settings that a simulation refuses, and their values there. The winner's config keeps the user's."""
NOT_RECORDED = (
    "training.resume=never",
    "training.stop_after=null",
    "checkpoint={every: 0}",
    "recording={report: false}",
    "run={}",
    "launch.backend=auto",
)
"""The overrides that free a brief training from the folder, the trackers and the network of the user's run."""


@dataclass(frozen=True)
class ComparedRow:
    """One thing to compare, as changes to the user's config.

    Attributes:
        strategy: a strategy's name, one of :data:`PRESETS`, or :data:`OWN` for the config's strategy with its settings.
        optimizer: an optimizer's name; None for the config's.
        algorithm: the name of a federated algorithm, which replaces the strategy. If it can, it keeps the optimizer.
        settings: overrides, which are applied last.
        is_alone: whether one worker trains alone, with one worker's share of the batch.
        is_chosen: whether the user has asked for this row.
    """

    name: str
    strategy: str = DDP
    optimizer: str | None = None
    algorithm: str | None = None
    settings: tuple[str, ...] = ()
    is_alone: bool = False
    is_chosen: bool = True

    def workers(self, everybody: int) -> int:
        return 1 if self.is_alone else everybody

    def full_config(self, own: RunConfig, workers: int) -> RunConfig:
        """Returns the config of a real run on all of the user's samples. Raises a UserError if the row is refused."""
        steps = own.training.steps * workers // self.workers(workers)
        return self._config(own, workers, steps, ())

    def brief_config(self, own: RunConfig, workers: int, steps: int) -> RunConfig:
        """Returns the config of a simulation of so many steps. Raises a UserError if the row is refused."""
        overrides = [*NOT_RECORDED, *(_override(key, value) for key, value in not_simulated(own).items())]
        return self._config(own, workers, steps, overrides)

    def _config(self, own: RunConfig, workers: int, steps: int, overrides: Sequence[str]) -> RunConfig:
        share = own.training.batch_size // workers
        if self.algorithm is not None:
            section = self._federated(own, workers, steps, share)
            optimizer = _override("federated.optimizer", own.optimizer.model_dump(mode="json", exclude={"sharding"}))
            with suppress(ConfigError):  # the algorithm may need steps by SGD, or the row may set their rate
                return amended(own, overrides, section, [optimizer], self.settings)
            return amended(own, overrides, section, self.settings)
        alone = [f"training.batch_size={share}", "training.shares=auto", "training.pace=auto"] * self.is_alone
        config = amended(own, overrides, self._components(own), [f"training.steps={steps}", *alone], self.settings)
        config.check_world(self.workers(workers))
        return config

    def _components(self, own: RunConfig) -> list[str]:
        overrides = []
        if self.strategy != OWN:
            is_registered = self.strategy in strategies.names()
            chosen = {"name": self.strategy} if is_registered else PRESETS[self.strategy].model_dump(mode="json")
            kept = {"buffers": own.strategy.buffers, "guard": own.strategy.guard}
            if issubclass(strategies[chosen["name"]], GradientConfig | AutoConfig):
                kept["find_unused_parameters"] = getattr(own.strategy, "find_unused_parameters", False)
            overrides.append(_override("strategy", chosen | kept))
            overrides += ["training.pace=auto"] * isinstance(own.training.pace, tuple)  # few strategies let workers skip steps
        if self.optimizer not in (None, own.optimizer.name):
            overrides.append(_override("optimizer", in_place_of(own.optimizer, str(self.optimizer))))
        return overrides

    def _federated(self, own: RunConfig, workers: int, steps: int, share: int) -> list[str]:
        """Returns the overrides under which every worker is a client that takes part in every round."""
        defaults = RunConfig().model_dump(mode="json")
        unused = [_override(key, reduce(lambda section, part: section[part], key.split("."), defaults)) for key in UNUSED]
        algorithm = {"name": self.algorithm} | ({"probability": ANCHORS} if self.algorithm == "fedamd" else {})
        section = {"algorithm": algorithm, "clients": workers, "cohort": workers, "block_size": min(workers, 16)}
        section |= {"rounds": max(1, steps // LOCAL_STEPS), "local_steps": LOCAL_STEPS, "batch_size": share}
        return [*unused, _override("federated", section), *["partition.name=iid"] * (own.partition.name == "none")]


def _override(key: str, value: Any) -> str:
    return f"{key}={json.dumps(value, ensure_ascii=False)}"


def not_simulated(own: RunConfig) -> dict[str, Any]:
    """Returns the settings of the user's config that a simulation needs with another value, and that value."""
    changes = {}
    for key, simulated in NOT_SIMULATED.items():
        section, _, name = key.partition(".")
        if getattr(getattr(own, section), name, simulated) != simulated:
            changes[key] = simulated
    return changes | ({"training.precision": "auto"} if own.training.precision == "fp16" else {})


def steps_of(config: RunConfig) -> int:
    """Returns the steps that each worker or client makes."""
    return config.training.steps if config.federated is None else config.federated.rounds * config.federated.local_steps


def rows_for(texts: Sequence[str], own: RunConfig) -> list[ComparedRow]:
    """Returns the two baselines, and then the rows that the user has chosen, or else the usual ones."""
    if len(texts) > MOST_ROWS:
        raise UserError(f"--row: a comparison has at most {MOST_ROWS} rows, and these are {len(texts):,}: divide them")
    usual = [replace(read_row(text), is_chosen=False) for text in USUAL_ROWS if not _repeats_a_row(text, own)]
    rows = [read_row(ALONE), read_row(DDP), *(map(read_row, texts) if texts else usual)]
    return list({row.name: row for row in rows}.values())


def _repeats_a_row(text: str, own: RunConfig) -> bool:
    if text != OWN:
        return text == own.optimizer.name
    usual = [*PRESETS.values(), strategies[DDP](name=DDP), strategies["auto"](name="auto")]
    common = {"buffers", "guard", "find_unused_parameters"}
    return own.strategy.model_dump(exclude=common) in [each.model_dump(exclude=common) for each in usual]


def read_row(text: str) -> ComparedRow:
    """Reads a row: names and settings, with spaces between them. Raises a UserError if the text is no row."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise UserError(f"--row {text!r}: {str(error).lower()}") from None
    if not words or not text.isprintable():
        raise UserError(f"--row {text!r}: must be names and settings in one line, such as 'co2 period=24'")
    names = [word.removeprefix("strategy.name=").removeprefix("optimizer.name=") for word in words]
    chosen: dict[str, Any] = {}
    for name in (each for each in names if "=" not in each):
        kind = _kind_of(name, text)
        if kind in chosen:
            raise UserError(f"--row {text!r}: has both {chosen[kind]} and {name}: give --row once for each row")
        chosen[kind] = name
    if "algorithm" in chosen and len(chosen) > 1:
        raise UserError(f"--row {text!r}: {chosen['algorithm']} is federated, and has steps of its own: name it alone")
    section = "federated" if "algorithm" in chosen else "strategy"
    settings = tuple(_with_section(each, section) for each in names if "=" in each)
    if any(each.startswith(("strategy.", "strategy=")) for each in settings):
        chosen.setdefault("strategy", OWN)
    return ComparedRow(shlex.join(words), settings=settings, is_alone=bool(chosen.pop(ALONE, None)), **chosen)


def _kind_of(name: str, text: str) -> str:
    kinds = {
        ALONE: [ALONE],
        "strategy": sorted({*PRESETS, *strategies.names(), OWN}),
        "optimizer": optimizers.names(),
        "algorithm": federated_algorithms.names(),
    }
    if found := next((kind for kind, names in kinds.items() if name in names), None):
        return found
    known = [name for names in kinds.values() for name in names]
    if any(each in known for each in name.split(",")):
        raise UserError(f"--row {text!r}: has a comma: give --row once for each row")
    raise UserError(f"--row {text!r}: {name} is no strategy or optimizer; {did_you_mean(name, known)}known: {', '.join(known)}")


def _with_section(setting: str, section: str) -> str:
    first = setting.partition("=")[0].partition(".")[0]
    return setting if first in RunConfig.model_fields else f"{section}.{setting}"
