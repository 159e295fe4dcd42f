"""A run's ``rounds.jsonl``, with a line for each round: its step, its contributors, and the hosts of those that are new."""

import json
from collections.abc import Sequence
from contextlib import suppress

from disttrain.elastic.protocol.messages import Record
from disttrain.recording.output import RunFolder


class RoundsFile:
    def __init__(self, folder: RunFolder) -> None:
        self._path = folder.rounds
        self._named: set[int] = set()

    def note(self, record: Record, hosts: Sequence[str]) -> None:
        new = {worker: hosts[worker] for worker in record.contributors if worker < len(hosts) and worker not in self._named}
        self._named |= new.keys()
        line = {"round": record.number, "step": record.step, "contributors": record.contributors}
        with suppress(OSError), self._path.open("a") as file:  # a full disk is reported by the records
            file.write(json.dumps(line | ({"hosts": new} if new else {})) + "\n")
