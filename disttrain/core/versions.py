"""The format versions of everything that disttrain stores, and upgrades from older versions to the current one.

A writer adds a stamp, and a reader passes what it has read through :meth:`Format.upgraded`::

    saved = state | ATTACH_STATE.stamp
    state = ATTACH_STATE.upgraded(saved, "the state")

Migrations work in memory, so reading never changes a file. To change a format, raise its version here, once per release, and add
its step to `migrations/steps.py`.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from disttrain import __version__
from disttrain.core.errors import UserError

Stored = dict[str, Any]
Fresh = Callable[[], Stored] | None
"""Returns what the reader would store now. It gives a migration the fields that an older version lacks, such as a layout."""
EARLIER_DEFAULTS = "earlier_defaults"
"""Marks the arrangement of a run that ``attach`` has begun before 0.6.0: see `migrations/earlier_defaults.py`."""
IS_MIGRATED = "is_migrated"
"""A migration sets this key in the driver's saved state, so that the running strategy's states are converted too."""


def migration(module: str) -> Any:
    """Returns a module of ``disttrain.migrations``. That package stands above all others, so it is imported only on demand."""
    return import_module(f"disttrain.migrations.{module}")


class NewerRelease(UserError):
    """Something was stored by a later release of disttrain. It is not damaged."""


@dataclass(frozen=True)
class Format:
    """One kind of stored data, with its current version. Data without a stamp has version 1."""

    name: str
    version: int

    @property
    def stamp(self) -> Stored:
        return {"format": self.version, "release": __version__}

    def version_of(self, stored: Mapping[str, Any], where: object) -> int:
        """Returns the version in a stamp. Raises NewerRelease if it is too new, and a UserError if it is no version number."""
        version = stored.get("format", 1)
        if type(version) is not int or version < 1:
            raise UserError(f"{where} is damaged: its format is {str(version)[:40]!r}, not a version number")
        if version > self.version:
            release = str(stored.get("release", ""))[:40]
            writer = f"disttrain {release}" if release else "a later disttrain"
            fix = f"{release} or later" if release else "the newest one"
            raise NewerRelease(f"{where} was written by {writer}, and this is {__version__}: install {fix}. Nothing was changed")
        return version

    def upgraded(self, stored: Mapping[str, Any], where: object, fresh: Fresh = None) -> Stored:
        """Returns ``stored`` in the current layout, without its stamp, and leaves it unchanged. ``where`` is for messages."""
        version = self.version_of(stored, where)
        content = {key: value for key, value in stored.items() if key not in self.stamp}
        if version < self.version:
            content = migration("steps").migrate(self, version, content, where, fresh)
        return content


CHECKPOINT = Format("checkpoint", 17)
CONFIG = Format("config", 14)
"""A run's ``config.yaml``, and the copy in its checkpoints."""
ATTACH_STATE = Format("attach state", 10)
"""The ``state_dict`` of ``attach``, also inside the checkpoints of Trainer and Lightning."""
HOOK_STATE = Format("hook state", 3)
"""The ``state_dict`` of a ``CommHookState``."""
FEDERATED_STATE = Format("federated state", 4)
"""The state of a federated run's owner or site, the ``federated.json`` in its folder, and a site's record of its data."""
TOKENS = Format("tokens", 2)
"""The manifest of a folder of prepared tokens."""
PREPARATION = Format("preparation", 2)
"""The settings and inputs of an unfinished folder of tokens."""
PRIVACY_BUDGET = Format("privacy budget", 1)
"""The steps that a site has made under differential privacy."""
TIMELINE = Format("timeline", 1)
"""A worker's steps and ticks in an elastic run."""
MEMBERS = Format("members", 2)
"""The list of a private run's members, at its hub."""
OWNERS_COPY = Format("owner's copy", 1)
"""The file in which a private run's owner keeps the list of members, and the run's terms."""
COMPARISON = Format("comparison", 1)
"""The outcome of a training or a measurement, in the folder of ``disttrain compare``."""
SITE_KEY = Format("site key", 1)
"""The file with a site's own secret for a private run."""
