"""The config of a run: its schema, and how a file and the command line become one."""

from disttrain.training.config.errors import ConfigError
from disttrain.training.config.load import LoadedConfig, dump, load_config, show
from disttrain.training.config.schema import RunConfig
from disttrain.training.config.yaml import difference

__all__ = ["ConfigError", "LoadedConfig", "RunConfig", "difference", "dump", "load_config", "show"]
