"""A run that ``attach`` has begun before 0.6.0 keeps the defaults of its rounds. Its state has no config that would say them."""

from typing import Any

from disttrain.strategies.rounds import InRounds

DEFAULTS: dict[str, dict[str, Any]] = {
    "co2": {"long_rounds": "whole"},
    "diloco": {"outer_momentum": 0.9},
    "noloco": {"outer_lr": 0.7, "outer_momentum": 0.5},
    "streaming_diloco": {"outer_lr": 0.4, "outer_momentum": 0.9},
}


def go_back_to_them(strategy: InRounds) -> None:
    """Begins ``strategy`` anew with the earlier values of the settings that the user has left out, if any has changed."""
    config = strategy.config
    given = {key: getattr(config, key) for key in config.model_fields_set}
    earlier = DEFAULTS.get(getattr(config, "name", ""), {})
    changed = {key: value for key, value in earlier.items() if key not in given and getattr(config, key) != value}
    for key, value in changed.items():
        strategy.context.notify(f"note: strategy.{key} stays {value}, as in the state; a new run has another default")
    if changed:
        strategy.begin_anew(type(config)(**given, **changed))
