"""Checks the settings of ``disttrain attach`` before its command starts, and imports torch for that only if it must.

That import takes seconds, which the command's own processes spend again. So misspellings are found without it, and settings that
have passed once are remembered. The command's processes check them in any case.
"""

import json
from collections.abc import Sequence
from contextlib import suppress

import disttrain
from disttrain.core.import_path import preload
from disttrain.core.user_cache import CacheEntry
from disttrain.programs.attaching.setting_names import refuse_misspellings


def checked_strategy(overrides: Sequence[str], joins: bool) -> str:
    """Returns the name of the strategy. Raises a UserError for a mistake in the settings."""
    refuse_misspellings(overrides)
    if any(each.startswith("imports=") for each in overrides):  # the user's modules may have changed
        return _check(overrides, joins)
    entry = CacheEntry("settings", json.dumps([disttrain.__version__, disttrain.__file__, joins, overrides]).encode())
    remembered = entry.read()
    if remembered is not None:
        return remembered.decode()
    name = _check(overrides, joins)
    with suppress(OSError):  # the next start checks again
        entry.write(name.encode())
    return name


def _check(overrides: Sequence[str], joins: bool) -> str:
    preload("disttrain.programs.attaching.layers")
    from disttrain.programs.attaching.layers import layers_of

    strategy = layers_of(overrides, joins).strategy
    if joins:
        from disttrain.elastic_runs.sites.joining import check_for_sites

        check_for_sites(strategy)
    return strategy.name
