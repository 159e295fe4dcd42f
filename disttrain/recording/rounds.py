"""A run's ``rounds.jsonl``, with a line for each round: its step, its sites, and the names and hosts of those that are new.

A round of deltas also has its tick, its fragment, and the log's numbers of its workers and its coordinator. By these a
simulation repeats it.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress

from disttrain.hub.protocol.messages import Record
from disttrain.hub.protocol.sites import SiteSlot
from disttrain.recording.run_folder import RunFolder


class RoundsFile:
    def __init__(self, folder: RunFolder) -> None:
        self._path = folder.rounds
        self._named: set[int] = set()
        self._names: Mapping[int, str] = {}

    def note(self, record: Record, site_slots: Sequence[SiteSlot]) -> None:
        sites = [site_slots[worker] for worker in record.contributors]
        line: dict[str, object] = {"round": record.number, "step": record.step, "contributors": [each.number for each in sites]}
        if sites and (fragment := record.contributions[0].progress.fragment) is not None:
            line |= {"tick": record.tick, "fragment": fragment, "workers": record.contributors}
            if record.mean is not None:
                line["coordinator"] = record.mean.by
        if new := [each for each in sites if each.number not in self._named]:
            self._named |= {each.number for each in new}
            line |= {"hosts": {each.number: each.host for each in new}, "names": {each.number: each.name for each in new}}
        with suppress(OSError):  # a full disk is reported by the records
            self._append(line)

    def note_federated(self, line: Mapping[str, object], names: Mapping[int, str]) -> None:
        """Adds a line that replaces an earlier one of its round, with all ``names`` if one is new. Raises an OSError."""
        self._append({**line, **({} if names == self._names else {"names": names})})
        self._names = names

    def _append(self, line: Mapping[str, object]) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")
