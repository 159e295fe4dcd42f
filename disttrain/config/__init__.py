"""The config of a run: its schema, and how a YAML file and the command line's overrides become one.

Begin with ``RunConfig`` in `schema.py` for the settings, and with ``load_config`` in `load.py` for the loading.
`core/settings/yaml.py` parses the file and remembers each value's line, so that a mistake is reported where it was written.
`usual_names.py` has the names that other tools give our settings.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from disttrain.config.load import LoadedConfig, amended, dump, load_config, show
    from disttrain.config.schema import RunConfig
    from disttrain.core.settings.errors import ConfigError
    from disttrain.core.settings.paths import difference

__all__ = ["ConfigError", "LoadedConfig", "RunConfig", "amended", "difference", "dump", "load_config", "show"]

_HOMES = {
    "ConfigError": "disttrain.core.settings.errors",
    "LoadedConfig": "disttrain.config.load",
    "RunConfig": "disttrain.config.schema",
    "amended": "disttrain.config.load",
    "difference": "disttrain.core.settings.paths",
    "dump": "disttrain.config.load",
    "load_config": "disttrain.config.load",
    "show": "disttrain.config.load",
}


def __getattr__(name: str) -> Any:
    """Imports a name when it is first used, because the command line needs `usual_names.py` before it has loaded torch."""
    if name not in _HOMES:
        raise AttributeError(name)
    return getattr(import_module(_HOMES[name]), name)
