"""Compares the needs of a strategy with the offer of a world, and words the refusal."""

from collections.abc import Iterable, Iterator
from enum import Enum
from typing import NamedTuple

from disttrain.compression.compressed_mean import CompressedMeanConfig
from disttrain.compression.power_sgd import PowerSGD

OUR_BEST = "take auto, thin_link or diloco"


class Facility(Enum):
    """Something that only some worlds offer."""

    FIXED_MEMBERS = "the same workers from beginning to end"
    OTHERS_UPDATES = "the other workers' own updates"
    WHOLE_MODEL = "whole models"


class Need(NamedTuple):
    """A ``setting``, such as ``group_size=2``, that needs a facility. ``why`` and ``cure`` are clauses of the refusal."""

    facility: Facility
    setting: str
    why: str = ""
    cure: str = OUR_BEST


class Offer(NamedTuple):
    """A kind of world. It has all facilities but those that it ``lacks``, each with the clause that says so."""

    lacks: dict[Facility, str]


ELASTIC = Offer({Facility.FIXED_MEMBERS: "those of this run come and go"})
ONLY_MEANS = Offer({Facility.OTHERS_UPDATES: "sites of a private run see only means"})
"""A private run, which is elastic too."""
SHARDED = Offer({Facility.WHOLE_MODEL: "this one is sharded"})


def refuse_unmet(needs: Iterable[Need], offer: Offer) -> None:
    """Raises a ValueError for the first need that a world does not meet."""
    for facility, setting, why, cure in needs:
        if facility in offer.lacks:
            reason = f" ({why})" if why else ""
            raise ValueError(f"{setting} needs {facility.value}{reason}, and {offer.lacks[facility]}: {cure}")


def needs_of_compression(config: CompressedMeanConfig) -> Iterator[Need]:
    for facility in (Facility.FIXED_MEMBERS, Facility.WHOLE_MODEL):
        if config.reducer == "two_phase":
            yield Need(facility, "reducer=two_phase", "each averages a part of every parameter", "take reducer=auto")
    if isinstance(config.compressor, PowerSGD):
        setting, cure = "the compressor power_sgd", "take another"
        yield Need(Facility.OTHERS_UPDATES, setting, "it compares the places of their zeros", cure)
        yield Need(Facility.WHOLE_MODEL, setting, "its factors are not laid out by parameters", cure)
