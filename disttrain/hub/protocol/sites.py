"""Maps a run's workers to its sites. A site is a name, and outlives its processes.

Every process that enters a run is a new worker of the log, so nothing that a dead one has uploaded can be taken for its own. But
if it replaces an earlier worker, it is the same site, with the same name and number. Training sees only sites.
"""

from collections.abc import Iterable, Sequence
from itertools import count
from typing import NamedTuple

from disttrain.hub.protocol.messages import Notice, RunSpec


class SiteSlot(NamedTuple):
    """The site of one worker. Sites are numbered in the order in which they first came."""

    number: int
    name: str
    host: str
    place: str
    claim: str

    @property
    def label(self) -> str:
        """The site in a message. Runs of version 0.2 have no names."""
        return f"site {self.name}" if self.name else f"worker {self.number}"

    @property
    def own_label(self) -> str:
        return f"this site ({self.name})" if self.name else f"this worker ({self.number})"


def site_slots(spec: RunSpec, notices: Iterable[Notice]) -> list[SiteSlot]:
    """Returns the site slot of every worker so far, by its number in the log."""
    names = [*spec.names, *[""] * spec.founders]
    found = [SiteSlot(worker, names[worker], spec.host, spec.place, spec.claim) for worker in range(spec.founders)]
    latest, taken = holders(found), {site_slot.name for site_slot in found}
    for hello in (each for each in notices if each.kind == "hello"):
        if hello.replaces is not None and hello.replaces in latest.values():
            number, name = found[hello.replaces].number, found[hello.replaces].name
        else:  # also if another worker was quicker to take that name
            number, name = len(latest), _unused(hello.name, taken)
        latest[number] = len(found)
        taken.add(name)
        found.append(SiteSlot(number, name, hello.text, hello.place, hello.claim))
    return found


def holders(site_slots: Sequence[SiteSlot]) -> dict[int, int]:
    """Returns each site's latest worker."""
    return {site_slot.number: worker for worker, site_slot in enumerate(site_slots)}


def _unused(name: str, taken: set[str]) -> str:
    return name if not name or name not in taken else next(each for n in count(2) if (each := f"{name}-{n}") not in taken)
