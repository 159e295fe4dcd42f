"""Checks that a strategy is compatible with a kind of run: elastic, private or sharded.

A config yields a :class:`Need` for each setting that requires something of the run. An :class:`Offer` lists what a kind of run
lacks. :func:`refuse_unmet` compares the two, and builds the error message.
"""

from collections.abc import Iterable, Iterator
from enum import Enum
from typing import NamedTuple

from disttrain.compression.means.compressed_mean import CompressedMeanConfig
from disttrain.compression.power_sgd import PowerSGD

DEFAULT_CURE = "use auto, thin_link or diloco"
"""The fix that an error message suggests, unless the need names a better one."""


class Capability(Enum):
    """A capability that only some worlds offer. The value names it in error messages."""

    FIXED_MEMBERS = "the same workers from beginning to end"
    OTHERS_UPDATES = "the other workers' own updates"
    WHOLE_MODEL = "whole models"


class Need(NamedTuple):
    """A ``setting``, such as ``group_size=2``, that needs a capability. ``why`` and ``fix`` are clauses of the error message."""

    capability: Capability
    setting: str
    why: str = ""
    fix: str = DEFAULT_CURE


class Offer(NamedTuple):
    """A kind of world. ``lacks`` maps each capability that it does not have to a clause for the error message."""

    lacks: dict[Capability, str]


ELASTIC = Offer({Capability.FIXED_MEMBERS: "those of this run come and go"})
ONLY_MEANS = Offer({Capability.OTHERS_UPDATES: "sites of a private run see only means"})
"""A private run, which is elastic too."""
SHARDED = Offer({Capability.WHOLE_MODEL: "this one is sharded"})


def refuse_unmet(needs: Iterable[Need], offer: Offer) -> None:
    """Raises a ValueError for the first need that a world does not meet."""
    for capability, setting, why, fix in needs:
        if capability in offer.lacks:
            reason = f" ({why})" if why else ""
            raise ValueError(f"{setting} needs {capability.value}{reason}, and {offer.lacks[capability]}: {fix}")


def needs_of_compression(config: CompressedMeanConfig, relays_parts: bool = False) -> Iterator[Need]:
    """Yields the needs of a compressor and its reducer. ``relays_parts``: the strategy can run ``two_phase`` when sharded."""
    if config.reducer == "two_phase":
        need = Need(Capability.FIXED_MEMBERS, "reducer=two_phase", "each averages a part of every parameter", "use reducer=auto")
        yield need
        if not relays_parts:
            yield need._replace(capability=Capability.WHOLE_MODEL)
    if isinstance(config.compressor, PowerSGD):
        setting = "the compressor power_sgd"
        fix = "use another"
        yield Need(Capability.OTHERS_UPDATES, setting, "it compares the positions of their zeros", fix)
        yield Need(Capability.WHOLE_MODEL, setting, "its factors are not laid out by parameters", fix)
