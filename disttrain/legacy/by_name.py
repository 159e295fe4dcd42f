"""In a subclass of ``LocalUpdatesConfig``, settings such as ``outer_lr`` and ``delay`` took effect by their names alone."""

from typing import Any

from disttrain.strategies.local_updates.engine import Landing
from disttrain.strategies.local_updates.outer_step import OuterStep


def complete(cls: type) -> None:
    """Gives a config ``outer`` and ``landing`` by the names of its settings, unless it defines them itself."""
    own = [vars(each) for each in cls.__mro__ if not each.__module__.startswith("disttrain.strategies.")]
    for name, by_name in (("outer", _outer), ("landing", _landing)):
        if not any(name in members for members in own):
            setattr(cls, name, property(by_name))


def _outer(config: Any) -> OuterStep:
    ours = next(each for each in type(config).__mro__ if _is_ours_with_outer(each))
    nesterov = getattr(config, "nesterov", vars(ours)["outer"].fget(config).nesterov)
    own = {key.removeprefix("outer_"): value for key, value in config if key.startswith(("outer_", "clip", "isotropic"))}
    return OuterStep(**{key: value for key, value in own.items() if value is not None}, nesterov=nesterov)


def _is_ours_with_outer(cls: type) -> bool:
    return cls.__module__.startswith("disttrain.strategies.") and "outer" in vars(cls)


def _landing(config: Any) -> Landing:
    return Landing(**{name: getattr(config, name) for name in Landing._fields if hasattr(config, name)})
