"""Configs in which one setting changes the defaults of others, as in some strategies.

So that this surprises nobody, a run logs a notice of the form ``strategy.a=1 also sets b=2``.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any, Self

from pydantic import ModelWrapValidatorHandler, model_validator

from disttrain.core.component import Config


class FollowingDefaults(Config):
    """A config whose defaults depend on the settings that are given. ``model_fields_set`` has only the given ones."""

    @classmethod
    def defaults_for(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        """Returns the defaults that follow from the ``given`` settings, which are not validated yet."""
        return {}

    @model_validator(mode="wrap")
    @classmethod
    def _with_following_defaults(cls, given: Any, handler: ModelWrapValidatorHandler[Self]) -> Self:
        if not isinstance(given, dict):
            return handler(given)
        defaults = cls.defaults_for(given)
        config = handler({**defaults, **given})
        config.model_fields_set.difference_update(defaults.keys() - given.keys())  # pydantic has counted them as given
        return config

    @property
    def consequence(self) -> str:
        """A sentence on what the changed defaults mean, if their values do not show that."""
        return ""

    def notice(self, section: str) -> str:
        """Returns the message that names the settings that given ones have changed; empty if there are none."""
        given = {key: value for key, value in self if key in self.model_fields_set}
        defaults = self.defaults_for(given)
        changed = [text for key in defaults if key not in given for text in _changes(self, key)]
        if not changed:
            return ""
        # A given setting is a cause if it changes the defaults by itself.
        causes = [key for key, value in given.items() if self.defaults_for({key: value}) != self.defaults_for({})]
        settings = []
        for key in causes:
            texts = list(_changes(self, key))
            if not texts:  # it was given with its default value
                texts = [_written(key, given[key])]
            settings += [f"{section}.{text}" for text in texts]
        notice = f"{' '.join(settings)} also sets {' '.join(changed)}"
        return f"{notice}. {self.consequence}" if self.consequence else notice


def _changes(config: Config, key: str, usual: Config | None = None) -> Iterator[str]:
    """Yields ``key=value`` for each part of a setting that differs from its default, or from its value in ``usual``."""
    value = getattr(config, key)
    default = type(config).model_fields[key].default if usual is None else getattr(usual, key)
    if not isinstance(value, Config):
        if value != default:
            yield _written(key, value)
        return
    is_same_class = type(value) is type(default)
    if not is_same_class:
        yield _written(f"{key}.name", getattr(value, "name", None))
    inner_usual = default if is_same_class else None
    for inner_key in type(value).model_fields:
        for text in _changes(value, inner_key, inner_usual):
            yield f"{key}.{text}"


def _written(key: str, value: Any) -> str:
    return f"{key}={value if isinstance(value, str) else json.dumps(value, default=str)}"


def notices_of(config: Config, section: str) -> list[str]:
    """Returns the notice of any config, as a list that is empty if it has none."""
    notice = config.notice(section) if isinstance(config, FollowingDefaults) else ""
    return [notice] if notice else []
