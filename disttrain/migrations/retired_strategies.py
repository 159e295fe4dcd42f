"""A stored run of a retired strategy goes on under the nearest one of today, from its workers' weights and its pending mean.

Only the strategy's own state is converted. The weights, the optimizer, the step and the place in the data are not touched.
"""

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.engine import LocalUpdates

Section = dict[str, Any]
SHARED_DEFAULTS: Section = {"period": 48, "compressor": {"name": "identity"}, "group_size": 1}
"""The defaults of all retired strategies, where their successors have others."""
KEEPING_PROGRESS: Section = {"name": "co2", "keeps_progress": True, "fits_link": False, "long_rounds": "whole"}
STRONGEST_PULL = 0.99
OWN_STATES = {"start", "velocity"}
"""Each retired strategy has saved one of these, and none of today's does."""


def _cocod_sgd(section: Section) -> Section:
    """Workers kept their progress during an exchange. Without a momentum or a compressor, thin_link makes the same steps."""
    is_plain = _name_in(section, "compressor") in (None, "identity") and _name_in(section, "feedback") in (None, "ef14")
    if section.get("outer_momentum") or not is_plain:
        return section | KEEPING_PROGRESS
    plain = {"compressor": {"name": "identity"}, "feedback": {"name": "ef14"}}
    return section | plain | {"name": "thin_link", "delay": section["period"], "momentum_pull": 0.0}


def _eager_diloco(section: Section) -> Section:
    """Its outer step was made for Nesterov's momentum, which co2 does not have. So co2's own takes its place."""
    return _without(section, "outer_lr", "outer_momentum") | KEEPING_PROGRESS


def _predicted_mean(section: Section) -> Section:
    """Workers were pulled towards a prediction of their mean. They are now pulled towards the last one that is known."""
    pull = STRONGEST_PULL if section.get("pull") == 1 else section.get("pull", 0.65)
    return _without(section, "smoothing", "warmup_rounds") | {"name": "overlap_local_sgd", "pull": pull, "outer_momentum": 0.0}


SUCCESSORS: dict[str, Callable[[Section], Section]] = {
    "cocod_sgd": _cocod_sgd,
    "eager_diloco": _eager_diloco,
    "predicted_mean": _predicted_mean,
}


def nearest(section: Section) -> tuple[Section, list[str]]:
    """Returns a stored section ``strategy`` as today's strategies know it, and a note for each change."""
    name = str(section.get("name"))
    if name in SUCCESSORS:
        section = SUCCESSORS[name](SHARED_DEFAULTS | section)
        return section, [f"the strategy {name} is retired, so the run goes on under {section['name']}, which is nearest to it"]
    return _todays_co2(section) if name == "co2" else (section, [])


def _todays_co2(stored: Section) -> tuple[Section, list[str]]:
    section = _without(stored, "penalty_value", "clip_mode")
    notes = []
    if stored.get("penalty") in ("constant", "stable"):
        section["penalty"] = "gap"
        notes.append(f"strategy.penalty={stored['penalty']} is retired, so the run goes on under co2 with penalty=gap")
    if stored.get("clip_mode") == "norm":  # no entry was ever beyond the norm, so this clips less than before
        notes.append("strategy.clip_mode=norm is retired, so the run goes on under co2, whose clip limits each entry")
    return section, notes


def _name_in(section: Section, key: str) -> Any:
    return section[key].get("name") if isinstance(section.get(key), dict) else section.get(key)


def _without(section: Section, *keys: str) -> Section:
    return {key: value for key, value in section.items() if key not in keys}


def for_the_successor(strategy: Strategy, saved: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the ``saved`` states of a retired strategy as the running one needs them. Any others stay as they are.

    A worker began its open round at ``start``, and not at the anchor. The difference is on its way in the pending mean, so it
    becomes what the worker has ``sent``. A state that only the successor has keeps its first value.
    """
    live = strategy.shared | strategy.local
    is_retired = isinstance(strategy, LocalUpdates) and not OWN_STATES.isdisjoint(saved.keys() - live.keys())
    if not is_retired or "anchor" not in saved or saved["anchor"].shape != live["anchor"].shape:
        return dict(saved)
    assert isinstance(strategy, LocalUpdates)
    states = dict(saved)
    if "start" in saved:
        states["sent"] = strategy.parts[0].own(saved["anchor"] - saved["start"])
    if saved["momentum"].shape != live["momentum"].shape:
        del states["momentum"]
    return {name: states.get(name, first) for name, first in live.items()}
