"""Makes a config from a file and the command line's overrides. All mistakes are reported together, each with its place.

An override ``optimizer.lr=3e-4`` replaces the value at its key; its value is read by the rules of the file. A
name in place of a component, as in ``strategy=econtrol``, stands for that component's ``name``.

A *component* is a section whose ``name`` chooses a class, such as ``optimizer``. The *stamp* is the comment with release and
format at the top of a config that a run has stored. In this file, a *notice* is a message for the user.
"""

import importlib
import math
import os
import re
import sys
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from disttrain.config.schema import RunConfig
from disttrain.core.component import ComponentConfig, classes_at
from disttrain.core.errors import users_mistakes
from disttrain.core.following_defaults import notices_of
from disttrain.core.forwarding import legacy
from disttrain.core.log import logger
from disttrain.core.settings.paths import Origin, difference, dotted, leaves
from disttrain.core.settings.validation import (
    BARE_NAME,
    COMMAND_LINE,
    DEFAULT,
    M,
    Settings,
    error_of,
    fill_in_name,
    is_component,
    name_components,
    validate,
)
from disttrain.core.versions import CONFIG
from disttrain.federated import FederatedConfig
from disttrain.recording.run_folder import fault_of_directory
from disttrain.recording.shares import read_shares
from disttrain.recording.yaml import ParsedYaml, read_yaml, write_yaml

Keys = tuple[str, ...]
STEPS, EPOCHS = ("training", "steps"), ("training", "epochs")
STAMP = "# written by disttrain {release}, format {format}\n"
STAMP_PATTERN = re.compile(r"(?:#.*\n)*?# written by disttrain (?P<release>\S+), format (?P<format>[0-9]{1,9})\r?\n")
SCRIPT_MARKER = "# the script's own"
"""The beginning of the ``config.yaml`` of a run that a user's own script has made."""
OWN_SECTIONS = ("model", "data", "partition", "objective")
"""The sections whose place a script's own code takes."""
UNSTAMPED = {"imports", "federated", "checkpoint", "recording", "run", "launch"}
"""The sections by which a stored config from before 0.2.0 is recognised. It has no stamp. Users' files rarely have all six."""


def read_file(path: str | os.PathLike[str], section: str = "") -> Settings:
    """Reads the settings in a YAML file, which may hold just one ``section``. Mistakes are collected in ``problems``."""
    file = Origin(os.fspath(path))
    settings = Settings(origins={(): file})
    try:
        content = Path(path).read_bytes()
        text = content.decode("utf-16" if content.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig")
    except OSError as error:
        settings.add_problem((), f"cannot be read: {(error.strerror or str(error)).lower()}")
        return settings
    except UnicodeDecodeError as error:
        # 10 is the byte of a newline.
        settings.add_problem((), f"not UTF-8 text, in line {error.object.count(10, 0, error.start) + 1}: save it as UTF-8")
        return settings
    reading = read_yaml(text, (section,) if section else (), lambda line: file._replace(line=line))
    settings.origins, settings.problems = reading.origins | settings.origins, reading.problems
    if section or isinstance(reading.value, dict):
        settings.tree = {section: reading.value} if section else reading.value
        settings.stamp = _stamp(text, settings.tree)
    elif not reading.problems:
        is_empty = reading.value is None
        settings.add_problem((), "empty; write {} to take every default" if is_empty else "must hold keys and values")
    return settings


def _stamp(text: str, tree: Mapping[str, Any]) -> dict[str, Any]:
    if found := STAMP_PATTERN.match(text):
        return {"release": found["release"], "format": int(found["format"])}
    return {"format": 2} if tree.keys() >= UNSTAMPED else {}


def _upgrade(settings: Settings, path: str | os.PathLike[str]) -> None:
    """Migrates a stored config of an earlier format, so that it keeps its meaning. Refuses the format of a later release."""
    if settings.stamp and settings.stamp["format"] != CONFIG.version:
        # Migrating removes the keys `release` and `format`. If the user wrote them, they are put back for validation to refuse.
        own = {key: value for key, value in settings.tree.items() if key in CONFIG.stamp}
        settings.tree = CONFIG.upgraded(settings.tree | settings.stamp, path) | own


def apply_overrides(settings: Settings, overrides: Sequence[str]) -> None:
    """Applies every override ``a.b=value`` to ``settings``.

    Overriding a component's ``name`` gives it the new class's defaults. The file's settings for the old class are dropped, with a
    notice, except those that both classes list in ``lasting``, such as a tokenizer and its revision. These belong together, so
    overriding one of them drops the others too.
    """
    given: dict[Keys, ParsedYaml] = {}
    for text in overrides:
        key, equals, value = text.partition("=")
        keys = tuple(key.split("."))
        if BARE_NAME.fullmatch(value) and is_component(keys, settings.tree, RunConfig):
            keys = (*keys, "name")
        if not (equals and all(keys) and key.isprintable()):
            settings.add_problem((text,), "not an override; write section.key=value", COMMAND_LINE)
        elif same := [other for other in given if all(a == b for a, b in zip(keys, other, strict=False))]:
            # The keys are equal, or one is a section that contains the other.
            settings.add_problem(keys, f"given twice, first as {dotted(same[0])}", COMMAND_LINE)
        else:
            given[keys] = read_yaml(value, keys, lambda line: COMMAND_LINE)
            settings.problems += given[keys].problems
    for keys, reading in given.items():
        if keys[-1] == "name" and keys[:-1] in settings.components:
            _drop_other_class(settings, keys[:-1], reading.value, given)
    for keys, reading in given.items():
        _set(settings, keys, reading)


def _drop_other_class(settings: Settings, section: Keys, name: Any, given: Collection[Keys]) -> None:
    """Empties a component's section if the file wrote it for another class than ``name``. A notice lists the lost settings."""
    written = settings.get(section)
    old = (written or {}).get("name")
    if old in (None, name):  # None: the section names no class, or was dropped with an enclosing component
        return
    lasting = _lasting(classes_at(section, settings.tree, RunConfig), name)
    kept = {} if any((*section, key) in given for key in lasting) else {key: written[key] for key in lasting if key in written}
    origins = {(*section, key): settings.origin((*section, key)) for key in kept}
    if dropped := [key for key in written if (*section, key) not in given and key not in kept]:
        settings.notices.append(
            f"{dotted(section)}.name={name} replaces {old}, so its settings no longer apply: {', '.join(dropped)} "
            f"({settings.origin(section)})"
        )
    written.clear()
    _forget_origins_inside(settings, section)
    written |= kept
    settings.origins |= origins | {section: COMMAND_LINE}


def _lasting(classes: Sequence[type], name: Any) -> list[str]:
    """Returns the settings that stay if ``name`` replaces the one class among ``classes``."""
    if len(classes) != 1 or not issubclass(old := classes[0], ComponentConfig) or not old.lasting:
        return []
    return [key for key in old.lasting if name in old.registry.names() and key in old.registry[name].lasting]


def _set(settings: Settings, keys: Keys, reading: ParsedYaml) -> None:
    section = settings.tree
    for depth, key in enumerate(keys[:-1], start=1):
        outer = keys[:depth]
        if section.get(key) is None:
            section[key] = {}
            settings.origins[outer] = COMMAND_LINE
        section = section[key]
        if not isinstance(section, dict):
            settings.add_problem(keys, f"{dotted(outer)} is not a section ({settings.origin(outer)})", COMMAND_LINE)
            return
    section[keys[-1]] = reading.value
    _forget_origins_inside(settings, keys)
    settings.origins |= reading.origins | {keys: COMMAND_LINE}


def _forget_origins_inside(settings: Settings, section: Keys) -> None:
    for path in [path for path in settings.origins if path[: len(section)] == section and path != section]:
        del settings.origins[path]


@dataclass(frozen=True)
class LoadedConfig:
    """A validated config, with the file that it was loaded from and the origin of each value."""

    config: RunConfig
    origins: Mapping[str, str]
    """Each value's origin by its dotted key: "default", "command line", or file and line such as "quickstart.yaml:7"."""
    notices: tuple[str, ...]
    """Messages for the user about settings that were adjusted while loading."""
    path: Path

    @cached_property
    def _changed(self) -> dict[str, str]:
        """The origin of each value that was written and is not its default."""
        origins = {key: self.origins.get(key, str(DEFAULT)) for key, _, _ in difference(_tree(RunConfig()), _tree(self.config))}
        return {key: origin for key, origin in origins.items() if origin != str(DEFAULT)}

    def origin(self, section: str) -> str | None:
        """Returns the origin of a value in ``section`` that differs from its default, or None if there is no such value."""
        return next((origin for key, origin in self._changed.items() if f"{key}.".startswith(f"{section}.")), None)

    def print_notices(self, without_a_model: str = "") -> None:
        """Logs the notices. If the config names no model, also logs what is trained: by default, the default model."""
        for notice in self.notices:
            logger.info(f"note: {notice}")
        if all(origin == str(DEFAULT) for key, origin in self.origins.items() if key.startswith("model.")):
            default = (
                f"the default is trained: {self.config.model.name} on {self.config.data.name}. If it belongs to a script with "
                "its own model, start that by python or torchrun"
            )
            logger.info(f"note: {self.path.name} names no model, so {without_a_model or default}")


def load_config(path: str | os.PathLike[str], overrides: Sequence[str] = (), *, counts_epochs: bool = True) -> LoadedConfig:
    """Reads a YAML file, applies overrides, and validates the result.

    The working directory and the file's directory are appended to ``sys.path``, for the user's own modules.

    Args:
        path: The YAML file.
        overrides: Settings that replace the file's, such as ``optimizer.lr=3e-4``.
        counts_epochs: Whether ``training.epochs`` is converted to ``training.steps``, for which the data are read.

    Raises:
        ConfigError: The config has mistakes. The error lists all that were found.
    """
    settings = read_file(path)
    _upgrade(settings, path)
    imports = [each for each in overrides if each.startswith("imports=")]
    apply_overrides(settings, imports)
    _import_modules(settings, str(Path(path).absolute().parent))
    name_components(settings, RunConfig)  # an override of `name` must know the class that it replaces
    apply_overrides(settings, [each for each in overrides if each not in imports])
    name_components(settings, RunConfig)  # for the sections that the overrides have added
    settings.tree.setdefault("run", {})
    name = re.sub("[^A-Za-z0-9._-]+", "-", Path(path).stem).strip("-._")[:100]
    fill_in_name(settings, ("run",), name or "run")
    _read_recorded_shares(settings)
    _fit_the_cohort(settings)
    _keep_one_length(settings)
    _check_the_directory(settings)
    config = validate(settings, RunConfig)
    if counts_epochs and config.training.epochs is not None and config.federated is None:
        _convert_epochs(settings, config)
        config = validate(settings, type(config))
    # A run that an earlier release began goes on with that release's defaults.
    if config.training.resume == "auto" and legacy("defaults").keep_old_defaults(settings, config):
        config = validate(settings, type(config))
    settings.notices += notices_of(config.strategy, "strategy")
    return LoadedConfig(config, _origins(settings, config), tuple(settings.notices), Path(path))


def amended(config: RunConfig, *layers: Sequence[str]) -> RunConfig:
    """Returns a config with several layers of overrides, of which later ones may repeat the keys of earlier ones.

    Raises a ConfigError with every mistake of the result.
    """
    settings = Settings(tree=_tree(config))
    for overrides in layers:
        name_components(settings, RunConfig)
        apply_overrides(settings, overrides)
    name_components(settings, RunConfig)
    _read_recorded_shares(settings)
    _check_the_directory(settings)
    return validate(settings, type(config))


def from_overrides(overrides: Sequence[str], model: type[M]) -> M:
    """Returns the defaults of ``model`` with overrides, where there is no file. Raises a ConfigError with every mistake."""
    settings = Settings()
    apply_overrides(settings, overrides)
    _import_modules(settings)
    name_components(settings, model)
    return validate(settings, model)


def _keep_one_length(settings: Settings) -> None:
    """Lets ``training.steps`` on the command line replace the file's ``training.epochs``. Both in one place are a mistake."""
    if settings.get(STEPS) is None or settings.get(EPOCHS) is None:
        return
    steps_are_typed, epochs_are_typed = (settings.origin(key) == COMMAND_LINE for key in (STEPS, EPOCHS))
    if steps_are_typed == epochs_are_typed:
        settings.add_problem(EPOCHS, "steps give the run's length too: remove one of them")
    elif steps_are_typed:
        del settings.tree["training"]["epochs"], settings.origins[EPOCHS]


def _check_the_directory(settings: Settings) -> None:
    """Checks a ``run.directory`` that the user has written. A stored config must open, whatever an earlier release has let in."""
    key = ("run", "directory")
    origin = settings.origin(key)
    is_written = origin == COMMAND_LINE or (origin != DEFAULT and not settings.stamp)
    fault = fault_of_directory(settings.get(key))
    if is_written and fault:
        settings.add_problem(key, f"{settings.get(key)} {fault}")


def _convert_epochs(settings: Settings, config: RunConfig) -> None:
    """Replaces ``training.epochs`` by steps, so that a stored config has the run's length without its data."""
    epochs, batch_size = settings.tree["training"].pop("epochs"), config.training.batch_size
    with users_mistakes():
        num_samples = len(config.build_corpus().train)
    steps = max(1, math.ceil(round(epochs * num_samples / batch_size, 6)))
    settings.tree["training"]["steps"], settings.origins[STEPS] = steps, settings.origins.pop(EPOCHS)
    settings.notices.append(
        f"training.epochs={epochs:g} is {steps:,} steps, at {batch_size:,} of {num_samples:,} samples in each"
    )


def _fit_the_cohort(settings: Settings) -> None:
    """Lets all clients take part in a round if they are fewer than the default cohort."""
    section, usual = settings.get(("federated",)), FederatedConfig.model_fields["cohort"].default
    if isinstance(section, dict) and "cohort" not in section and type(section.get("clients")) is int:
        section["cohort"] = max(1, min(usual, section["clients"]))
        settings.origins["federated", "cohort"] = DEFAULT


def _read_recorded_shares(settings: Settings) -> None:
    """Replaces a run's folder in ``training.shares`` by that run's shares and pace, so that no other host needs the folder."""
    key = ("training", "shares")
    given = settings.get(key)
    if not isinstance(given, str) or given in ("auto", "equal"):
        return
    try:
        recorded = read_shares(Path(os.path.expanduser(given)))
    except ValueError as error:
        settings.add_problem(key, f'must be "auto", "equal", a ratio such as [3, 1], or the folder of a run; {error}')
        return
    training = settings.tree["training"]
    training["shares"] = recorded["shares"]
    if training.get("pace", "auto") == "auto" or settings.stamp:  # a stored config names every value, also unchosen ones
        training["pace"] = recorded["pace"]
        settings.origins["training", "pace"] = settings.origin(key)


def show(loaded: LoadedConfig) -> str:
    """The config as YAML, with the origin of each value as a comment; it loads again as the same config."""
    return write_yaml(_tree(loaded.config), lambda path: loaded.origins[dotted(path)])


def dump(config: RunConfig, exclude: Collection[str] = ()) -> str:
    """The config as a run stores it: a line with its version, then every setting outside the sections in ``exclude``."""
    sections = {key: value for key, value in _tree(config).items() if key not in exclude}
    return STAMP.format_map(CONFIG.stamp) + write_yaml(sections)


def stored_config(config: RunConfig, own_model: str = "") -> str:
    """The text of a run's ``config.yaml``. A script's ``own_model`` is named in place of the sections that it does not use."""
    return f"{SCRIPT_MARKER} model: {own_model}\n{dump(config, OWN_SECTIONS)}" if own_model else dump(config)


def with_defaults(tree: Mapping[str, Any], model: type[BaseModel] = RunConfig) -> dict[str, Any]:
    """Adds to a stored config the keys that have been introduced since, at their defaults. Nothing is validated."""
    filled = dict(tree)
    for key, info in model.model_fields.items():
        if key not in tree and not info.is_required():
            default = info.get_default(call_default_factory=True)
            filled[key] = model.model_construct(**{key: default}).model_dump(mode="json", include={key})[key]
        elif isinstance(tree.get(key), dict) and len(classes := classes_at((key,), tree, model)) == 1:
            filled[key] = with_defaults(tree[key], classes[0])
    return filled


def _tree(config: RunConfig) -> dict[str, Any]:
    return config.model_dump(mode="json")


def _import_modules(settings: Settings, *folders: str) -> None:
    """Imports the modules that the config names. A failure ends loading: without a module, other names look like mistakes."""
    sys.path += [each for each in dict.fromkeys([os.getcwd(), *folders]) if each not in sys.path]
    importlib.invalidate_caches()
    names, known = settings.tree.get("imports"), len(settings.problems)
    for index, name in enumerate(names if isinstance(names, list) else []):
        try:
            importlib.import_module(str(name))
        except (Exception, SystemExit) as error:  # a user's module may do anything while it is imported
            reason = " ".join(str(error).split())
            settings.add_problem(("imports", index), f"{name} cannot be imported: {type(error).__name__}: {reason}")
    if len(settings.problems) > known:
        raise error_of(settings)


def _origins(settings: Settings, config: RunConfig) -> dict[str, str]:
    origins = {path: settings.origins.get(path, DEFAULT) for path, _ in leaves(_tree(config))}
    return {dotted(path): str(origin._replace(source=Path(origin.source).name)) for path, origin in origins.items()}
