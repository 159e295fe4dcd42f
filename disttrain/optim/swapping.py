"""Lets an optimizer keep the learning rate and the weight decay of the one that it replaces, unless they are given.

Muon, SOAP and COSMOS scale their steps to AdamW's, so one rate suits them all, while their defaults suit only pretraining. SGD's
steps grow with the gradient, so its rate says nothing about theirs.

:func:`kept_settings` serves configs, which have one rate for each algorithm. :func:`built_in_place_of` serves an optimizer that
exists, whose groups may each have their own.
"""

import re
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from inspect import signature
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.import_path import resolve
from disttrain.optim.base import OptimizerConfig
from disttrain.optim.matrices import ADAMW
from disttrain.optim.matrix_optimizer import MatrixOptimizer
from disttrain.optim.several import members_of
from disttrain.optim.torch_optimizers import AdamWConfig, ImportedOptimizerConfig, SGDConfig

Group = dict[str, Any]
DECOUPLED = re.compile("adamw|muon|lion|soap|adafactor", re.IGNORECASE)
"""The names of imported classes whose weight decay is AdamW's."""


class WrittenOptimizer:
    """An optimizer's settings as the user has written them. They are not validated, and may lack what has a default."""

    def __init__(self, config_class: type[OptimizerConfig], written: Mapping[str, Any]) -> None:
        self._class = config_class
        self._fields = config_class.model_fields
        self._written = written
        self._target: Any = None  # an imported class
        if issubclass(config_class, ImportedOptimizerConfig):
            with suppress(ValueError):  # validation reports it
                self._target = resolve(str(written.get("target")))
        self.name = getattr(self._target, "__name__", self._fields["name"].default)

    @property
    def is_sgd(self) -> bool:
        return issubclass(self._class, SGDConfig) or (isinstance(self._target, type) and _is_sgd(self._target))

    @property
    def adds_decay_to_gradients(self) -> bool:
        """Whether its weight decay may be a penalty that it normalizes, as Adam's is. AdamW's 0.1 would erase the weights."""
        arguments = self._written.get("arguments")
        is_told = isinstance(arguments, Mapping) and arguments.get("decoupled_weight_decay")
        return self._target is not None and not (self.is_sgd or is_told or DECOUPLED.search(self.name))

    def path_of(self, key: str) -> tuple[str, ...]:
        """Returns the place of a rate or decay among the settings; empty if the optimizer has no such setting."""
        if key == "weight_decay" and isinstance(self._target, type) and key in signature(self._target).parameters:
            return ("arguments", key)
        return (key,) if key in self._fields else ()

    def given(self, key: str) -> Any:
        """Returns the written value of a rate or decay; None if there is none."""
        section = self._written.get("arguments") if len(self.path_of(key)) > 1 else self._written
        return section.get(key) if isinstance(section, Mapping) else None

    def value(self, key: str) -> Any:
        """Returns the written value of a rate or decay, or else its default; None if there is neither."""
        path = self.path_of(key)
        if not path or self.given(key) is not None:
            return self.given(key)
        default = (self._fields if len(path) == 1 else signature(self._target).parameters)[key].default
        return default if isinstance(default, int | float) else None

    @property
    def has_an_adamw(self) -> bool:
        """Whether an AdamW steps some parameters. Giving ``adamw_lr`` to an imported class would add one."""
        if not issubclass(self._class, ImportedOptimizerConfig):
            return "adamw_lr" in self._fields
        with suppress(ValueError):  # validation reports it
            return self._class.model_validate(self._written, strict=False).refuses_vectors
        return False


def _is_sgd(kind: type) -> bool:
    """Goes by names, because other libraries' variants of SGD do not derive from torch's."""
    return any("sgd" in base.__name__.lower() for base in kind.__mro__)


def why_a_rate_is_needed(old: WrittenOptimizer, new: WrittenOptimizer) -> str:
    """Returns why the user must give the rate of ``new``; empty if it is given, or can be kept."""
    if new.given("lr") is not None or _keeps_the_rate(old, new):
        return ""
    return f"{new.name} replaces {old.name}, whose learning rate does not suit it"


def _keeps_the_rate(old: WrittenOptimizer, new: WrittenOptimizer) -> bool:
    return old.is_sgd == new.is_sgd and bool(old.value("lr"))


def kept_settings(old: WrittenOptimizer, new: WrittenOptimizer) -> dict[tuple[str, ...], Any]:
    """Returns the rates and decays that ``new`` has not been given, by their places among its settings."""
    kept: dict[str, Any] = {"lr": None, "adamw_lr": new.given("lr")}
    if _keeps_the_rate(old, new):
        kept = {"lr": old.value("lr"), "adamw_lr": old.value("adamw_lr") or old.value("lr")}
    if new.given("adamw_lr") is not None or not new.has_an_adamw:
        del kept["adamw_lr"]
    # The others' default of 0.1 is nobody's choice, and at SGD's rates it would erase the weights.
    decay = old.given("weight_decay") if new.is_sgd and not old.is_sgd else old.value("weight_decay")
    of_adamw = old.value("adamw_weight_decay")
    kept |= {"weight_decay": decay, "adamw_weight_decay": decay if of_adamw is None else of_adamw}
    if new.adds_decay_to_gradients and not (old.adds_decay_to_gradients or old.is_sgd):
        del kept["weight_decay"]
    return {
        new.path_of(key): value
        for key, value in kept.items()
        if value is not None and new.path_of(key) and new.given(key) is None
    }


def completed_from(old: Optimizer, config: OptimizerConfig) -> OptimizerConfig:
    """Returns ``config`` with the rates and decays of ``old`` as a whole. Raises a UserError if it needs a rate of its own."""
    groups = old.param_groups
    rate = old.defaults.get("lr") or max(map(_peak_rate, groups))  # schedules relate their min_lr to the first of these
    settings = {"lr": float(rate), "weight_decay": max(map(_decay, groups))}
    replaced = WrittenOptimizer(SGDConfig if _is_sgd(type(old)) else AdamWConfig, settings)
    replaced.name = type(old).__name__
    new = _as_written(config)
    if reason := why_a_rate_is_needed(replaced, new):
        raise UserError(f"{reason}: set optimizer.lr, or lr in the config that you give attach()")
    changes: dict[str, Any] = {}
    for (key, *inner), value in kept_settings(replaced, new).items():
        changes[key] = getattr(config, key) | {inner[0]: value} if inner else value
    return config.model_copy(update=changes)


def built_in_place_of(
    old: Optimizer, config: OptimizerConfig, module: nn.Module, label_of: Callable[[Tensor], Hashable] = lambda _: None
) -> Optimizer:
    """Builds an optimizer over the parameters of ``old``. Each keeps its group's rate and decay, unless ``config`` gives them.

    Parameters with different labels get different groups.
    """
    old_groups = {parameter: group for group in old.param_groups for parameter in group["params"]}
    if not old_groups.keys() <= set(module.parameters()):
        raise UserError(f"{type(old).__name__} steps tensors that are not the model's parameters, so {config.name} cannot "
                        "replace it: remove one of the two optimizers")  # fmt: skip
    with _frozen([each for each in module.parameters() if each.requires_grad and each not in old_groups]):
        new = completed_from(old, config).build(module)
    written = _as_written(config)
    keeps_rates = _is_sgd(type(old)) == written.is_sgd and any(map(_peak_rate, old.param_groups))

    def settings_of(parameter: Tensor, group: Group, prefix: str) -> Group:
        settings = {}
        if keeps_rates and written.given(f"{prefix}lr") is None:
            settings["lr"] = _peak_rate(old_groups[parameter])
        keeps_decay = prefix or _is_sgd(type(old)) or not written.adds_decay_to_gradients
        if keeps_decay and "weight_decay" in group and written.given(f"{prefix}weight_decay") is None:
            settings["weight_decay"] = _decay(old_groups[parameter])
        return settings

    for number, member in enumerate(members_of(new)):
        for group in list(member.param_groups):
            prefix = "adamw_" if number > 0 or group.get("algorithm") == ADAMW else ""  # an imported class comes before its AdamW
            _divide(member, group, [(label_of(each), settings_of(each, group, prefix)) for each in group["params"]])
    return new


def _divide(optimizer: Optimizer, group: Group, wanted: list[tuple[Hashable, Group]]) -> None:
    """Gives each parameter of a group its settings. Those whose label or settings differ from the first's move to new groups."""
    places_by_kind: dict[Hashable, list[int]] = {}
    for place, (label, settings) in enumerate(wanted):
        places_by_kind.setdefault((label, *settings.values()), []).append(place)
    lists = {key: group[key] for key in ("params", "param_names") if key in group}
    first, *others = (
        group | wanted[places[0]][1] | {key: [items[place] for place in places] for key, items in lists.items()}
        for places in places_by_kind.values()
    )
    group.update(first)
    for other in others:
        optimizer.param_groups.append(other)
        if isinstance(optimizer, MatrixOptimizer):
            optimizer.note_a_part_of(group)


def _as_written(config: OptimizerConfig) -> WrittenOptimizer:
    return WrittenOptimizer(type(config), {key: value for key, value in config if key in config.model_fields_set})


def _peak_rate(group: Group) -> float:
    """Returns a group's rate without its schedule, which sets it to 0 before a warm-up."""
    return float(group.get("initial_lr", group.get("lr")) or 0)


def _decay(group: Group) -> float:
    return float(group.get("weight_decay") or 0)


@contextmanager
def _frozen(parameters: list[nn.Parameter]) -> Iterator[None]:
    for parameter in parameters:
        parameter.requires_grad_(False)
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.requires_grad_(True)
