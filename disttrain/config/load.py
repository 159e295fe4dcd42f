"""Makes a config from a file and the command line's overrides. All mistakes are reported together, each with its place.

An override ``optimizer.lr=3e-4`` replaces the value at its key; its value is read by the rules of the file. A
name in place of a component, as in ``strategy=econtrol``, stands for that component's ``name``.

The *stamp* is the comment with release and format at the top of a config that a run has stored.
"""

import json
import math
import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from disttrain.config.overrides import import_modules, override
from disttrain.config.schema import RunConfig
from disttrain.core.component import classes_at
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.following_defaults import notices_of
from disttrain.core.log import logger
from disttrain.core.settings.paths import KeyPath, Origin, difference, dotted, leaves
from disttrain.core.settings.validation import (
    COMMAND_LINE,
    DEFAULT,
    STORED,
    Settings,
    fill_in_name,
    name_components,
    validate,
)
from disttrain.core.settings.yaml import read_yaml, write_yaml
from disttrain.core.versions import CONFIG, migration
from disttrain.federated import FederatedConfig
from disttrain.recording.run_folder import RunFolder, fault_of_directory
from disttrain.recording.shares import read_shares
from disttrain.tasks.data.base import USUAL_LENGTH, TokenTask

STEPS, EPOCHS = ("training", "steps"), ("training", "epochs")
STAMP = "# written by disttrain {release}, format {format}\n"
STAMP_PATTERN = re.compile(r"(?:#.*\n)*?# written by disttrain (?P<release>\S+), format (?P<format>[0-9]{1,9})\r?\n")
SCRIPT_MARKER = "# the script's own"
"""The beginning of the ``config.yaml`` of a run that a user's own script has made."""
OWN_SECTIONS = ("model", "data", "partition", "objective")
"""The sections whose place a script's own code takes."""
UNSTAMPED = {"imports", "federated", "checkpoint", "recording", "run", "launch"}
"""The sections by which a stored config from before 0.2.0 is recognised. It has no stamp. Users' files rarely have all six."""
LARGEST_FILE = 1_000_000
"""A larger file is refused before it is parsed, which would take seconds for each MB."""


def read_file(path: str | os.PathLike[str], section: str = "") -> Settings:
    """Reads the settings in a YAML file, which may hold just one ``section``. Mistakes are collected in ``problems``."""
    file = Origin(os.fspath(path))
    settings = Settings(origins={(): file})
    try:
        with open(path, "rb") as opened:
            content = opened.read(LARGEST_FILE + 1)
        if len(content) > LARGEST_FILE:
            settings.add_problem((), f"has more than {LARGEST_FILE / 1e6:g} MB, which no config has: name data by data.paths")
            return settings
        text = content.decode(json.detect_encoding(content))  # UTF-8, UTF-16 or UTF-32, for any text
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
        settings.add_problem((), "empty; write {} to use every default" if is_empty else "must hold keys and values")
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
    """Applies every override ``a.b=value`` to the ``settings`` of a run."""
    override(settings, overrides, RunConfig)


@dataclass(frozen=True)
class LoadedConfig:
    """A validated config, with the file that it was loaded from and the origin of each value."""

    config: RunConfig
    origins: Mapping[str, str]
    """Each value's origin by its dotted key: "default", "command line", "the run's stored config", or file and line such as
    "quickstart.yaml:7"."""
    notices: tuple[str, ...]
    """Messages for the user about settings that were adjusted while loading."""
    path: Path

    @cached_property
    def _changed(self) -> dict[str, str]:
        """The origin of each value that the user has written, and that is not its default."""
        origins = {key: self.origins.get(key, str(DEFAULT)) for key, _, _ in difference(_tree(RunConfig()), _tree(self.config))}
        return {key: origin for key, origin in origins.items() if origin not in (str(DEFAULT), str(STORED))}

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

    A run that resumes takes from its stored config the settings that neither the file nor the overrides have.

    The working directory and the file's directory are appended to ``sys.path``, for the user's own modules.

    Args:
        path: The YAML file.
        overrides: Settings that replace the file's, such as ``optimizer.lr=3e-4``.
        counts_epochs: Whether ``training.epochs`` is converted to ``training.steps``, and a model's size is fitted to the
            longest row. The data are read for that.

    Raises:
        ConfigError: The config has mistakes. The error lists all that were found.
    """
    settings = read_file(path)
    _upgrade(settings, path)
    imports = [each for each in overrides if each.startswith("imports=")]
    apply_overrides(settings, imports)
    import_modules(settings, str(Path(path).absolute().parent))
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
    stored = _config_of_the_resumed_run(settings)
    if stored is not None:
        migration("resuming").take_the_frame(settings, stored)
    is_of_a_stored_run = bool(settings.stamp) or stored is not None
    config = validate(settings, migration("retired_settings").translate(settings) if is_of_a_stored_run else RunConfig)
    if stored is not None:
        config = _with_stored(settings, config, stored)
    if counts_epochs and config.fits_the_length and config.model.length_setting is not None:
        _size_the_model(settings, config, config.model.length_setting)
        config = validate(settings, type(config))
    if counts_epochs and config.training.epochs is not None and config.federated is None:
        _convert_epochs(settings, config)
        config = validate(settings, type(config))
    settings.notices += notices_of(config.strategy, "strategy")
    return LoadedConfig(config, _origins(settings, config), tuple(settings.notices), Path(path))


def continued(loaded: LoadedConfig, stored: Path) -> RunConfig:
    """Returns the config with which a run goes on that has no checkpoints of its own, and whose config.yaml is ``stored``."""
    earlier = read_file(stored)
    _upgrade(earlier, stored)
    migration("retired_settings").translate(earlier)
    origins: dict[KeyPath, Origin] = {tuple(key.split(".")): Origin(origin) for key, origin in loaded.origins.items()}
    settings = Settings(_tree(loaded.config), origins)
    config = _with_stored(settings, loaded.config, earlier)
    for notice in settings.notices:
        logger.info(f"note: {notice}")
    return config


def _config_of_the_resumed_run(settings: Settings) -> Settings | None:
    directory = settings.get(("run", "directory"))
    if settings.get(("training", "resume")) != "auto" or not isinstance(directory, str):
        return None
    directory = os.path.expanduser(directory)
    return migration("resuming").newest_config(Path(directory)) if os.path.isdir(directory) else None


def _with_stored(settings: Settings, config: RunConfig, stored: Settings) -> RunConfig:
    """Returns the ``config`` of the ``settings``, with the ``stored`` values of those that the user has not set."""
    if not migration("resuming").take_unset(settings, config, stored):
        return config
    return validate(settings, migration("retired_settings").translate(settings))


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


def _size_the_model(settings: Settings, config: RunConfig, key: tuple[str, str]) -> None:
    """Sets the length from which a model's shapes follow, so that a stored config describes the model without its data."""
    if config.training.initial_weights is not None:
        weights = Path(config.training.initial_weights)
        earlier = read_file(RunFolder(weights if weights.is_dir() else weights.parent).config)
        length = earlier.get(key) or earlier.get(("data", "sequence_length")) or USUAL_LENGTH
    elif config.training.own_data or config.federated is not None:  # hosts with other rows must build the same model
        length = USUAL_LENGTH
    else:
        try:
            task = config.build_corpus().task
        except (UserError, ValueError):  # a command that needs the data reports that
            return
        assert isinstance(task, TokenTask)
        length = task.sequence_length
    settings.tree[key[0]][key[1]], settings.origins[key] = length, DEFAULT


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
    if training.get("pace", "auto") in ("auto", "skip") or settings.stamp:  # a stored config also names unchosen values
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


def _origins(settings: Settings, config: RunConfig) -> dict[str, str]:
    origins = {path: settings.origins.get(path, DEFAULT) for path, _ in leaves(_tree(config))}
    return {dotted(path): str(origin._replace(source=Path(origin.source).name)) for path, origin in origins.items()}
