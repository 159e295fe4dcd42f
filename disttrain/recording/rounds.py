"""Writes a run's ``rounds.jsonl``, which the report and ``--repeat`` read.

Each round has a line with its step, its contributing sites, and the names and hosts of new sites. A round of deltas also has its
tick, its fragment, and the numbers that its workers and its coordinator have in the run's log. A simulation needs these to replay
the round.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress

from disttrain.hub.protocol.messages import Record
from disttrain.hub.protocol.sites import SiteSlot
from disttrain.recording.run_folder import RunFolder


class RoundsFile:
    """Appends the lines. It has no lock, so one thread at a time may call it.

    In an elastic run, the lane job that has received a round's record calls :meth:`note`. In a federated run between sites, the
    round loop calls :meth:`note_federated`.
    """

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
        with suppress(OSError):  # the recorder warns of a full disk
            self._append(line)

    def note_federated(self, line: Mapping[str, object], names: Mapping[int, str]) -> None:
        """Appends a line, which supersedes an earlier one of its round. Adds all ``names`` if they changed. May raise OSError."""
        self._append({**line, **({} if names == self._names else {"names": names})})
        self._names = names

    def _append(self, line: Mapping[str, object]) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")
