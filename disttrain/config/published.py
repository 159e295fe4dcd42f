"""Reads a config that a run has published for the hosts that join it."""

import re
from collections.abc import Sequence
from pathlib import Path

from disttrain.config.load import LoadedConfig, load_config
from disttrain.core.errors import UserError
from disttrain.core.settings.errors import ConfigError
from disttrain.core.settings.paths import Origin, dotted, leaves
from disttrain.core.settings.yaml import read_yaml

IMPORT_PATH = re.compile(r"'[^\W\d][\w.]*:[^\W\d][\w.]*'")
"""Matches ``package.module:attribute`` in the ``repr`` of a value, however deeply it is nested."""
LACKS_A_MODULE = re.compile(r"([\w.]+) cannot be imported\b.*No module named '([\w.]+)'")


def names_code(key: str, value: object) -> bool:
    """Whether loading a config with this setting would import something."""
    return bool(value) if key == "imports" else IMPORT_PATH.search(repr(value)) is not None


def named_code(config: str) -> list[str]:
    """Returns the settings of a config that name code, and the arguments of that code. Loading the config would import it."""
    tree = read_yaml(config, (), lambda _: Origin("the run's config")).value
    settings = {dotted(path): value for path, value in leaves(tree if isinstance(tree, dict) else {})}
    named = [key for key, value in settings.items() if names_code(key, value)]
    arguments = tuple(key.removesuffix("target") + "arguments" for key in named if key.endswith("target"))
    return [
        f"{key.encode('unicode_escape').decode()}: {value!r}"
        for key, value in settings.items()
        if key in named or key.startswith(arguments)
    ]


def named_modules(config: str) -> list[str]:
    """Returns the modules that loading a config would import."""
    tree = read_yaml(config, (), lambda _: Origin("the run's config")).value
    imports = tree.get("imports") if isinstance(tree, dict) else None
    targets = (each.strip("'").partition(":")[0] for each in IMPORT_PATH.findall(repr(tree)))
    return [*map(str, imports if isinstance(imports, list) else ()), *targets]


def load_published(text: str, path: Path, overrides: Sequence[str]) -> LoadedConfig:
    """Writes the config into a temporary file at ``path``, and loads it. No message names that file, which is not the user's."""
    path.write_text(text, encoding="utf-8")
    try:
        return load_config(path, overrides)
    except ConfigError as error:
        message = re.sub(rf"{re.escape(str(path))}(:\d+)?", "the run's config", str(error))
    for module, missing in LACKS_A_MODULE.findall(message):
        if f"{module}.".startswith(f"{missing}."):
            file = f"{module.replace('.', '/')}.py"
            raise UserError(f"the run's config names the module {module}, which is not here: get {file} from the run's owner, "
                            "and put it into this folder")  # fmt: skip
    raise UserError(message)
